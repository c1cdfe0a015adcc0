"""Converts `sbatch` options to the resources that a job needs, and checks them against its partition."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from rmctl.cli.errors import CliError
from rmctl.cli.slurm import options as values
from rmctl.cli.slurm.allocation import spread
from rmctl.cli.slurm.directives import SBATCH
from rmctl.cli.slurm.options import Option, value_of
from rmctl.cli.slurm.partitions import Node, Partition

Options = dict[str, Option]
MEMORY = ("mem", "mem-per-cpu", "mem-per-gpu")
ALTERNATIVES = (MEMORY, ("cpus-per-task", "cpus-per-gpu"), ("requeue", "no-requeue"))
GPU_OPTIONS = ("gres", "gpus-per-node", "gpus", "gpus-per-task")
SYNONYMS = {"tasks-per-node": "ntasks-per-node", "cpu_bind": "cpu-bind"}
MAX_NODES = 64


class Request(NamedTuple):
    """`tasks` has one count per node. The amounts are per node, and enough for the node with the most tasks."""

    tasks: list[int]
    cpus: int
    memory_mib: int
    gpus: int
    gpu_model: str
    node: str
    capabilities: list[str]


def merge(*levels: Sequence[Option]) -> Options:
    """A later level overrides an earlier one, including the alternatives to its options."""
    merged: Options = {}
    for level in levels:
        given = {SYNONYMS.get(option.name, option.name): option for option in level}
        for group in ALTERNATIVES:
            chosen = [option for option in level if option.name in group]
            if chosen and chosen[0].name != chosen[-1].name and "requeue" not in group:
                raise CliError(chosen[-1].describe(f"cannot be combined with --{chosen[0].name}"))
            for name in group if chosen else ():
                merged.pop(name, None)
                if name != chosen[-1].name:
                    given.pop(name, None)
        merged |= given
    return merged


def read_request(options: Options) -> Request:
    """Raises CliError."""
    asked = {
        name: options[name].parse(values.gres if name == "gres" else values.gpus)
        for name in GPU_OPTIONS
        if name in options
    }
    counts = {name: asked.get(name, ("", 0))[1] for name in GPU_OPTIONS}
    models = {model: name for name, (model, _) in asked.items() if model}
    if len(models) > 1:
        raise CliError(options[list(models.values())[-1]].describe("a job can use only one GPU model"))
    total, per_node, per_gpu = (
        value_of(options, name, values.positive, 0) for name in ("ntasks", "ntasks-per-node", "ntasks-per-gpu")
    )
    nodes = value_of(options, "nodes", values.node_count, _ceil(total, per_node) if total and per_node else 1)
    if total and total < nodes:
        SBATCH.warn(options["nodes"].describe(f"reduced to {total}, the number of tasks"))
        nodes = total
    if nodes > MAX_NODES:
        raise CliError(
            (options.get("nodes") or options["ntasks"]).describe(f"a job can have {MAX_NODES} nodes at most")
        )
    if counts["gpus"] % nodes:
        SBATCH.warn(options["gpus"].describe(f"rounded up, because each of the {nodes} nodes gets the same number"))
    gpus = max(counts["gres"], counts["gpus-per-node"], _ceil(counts["gpus"], nodes))
    sharing = counts["gpus"] // counts["gpus-per-task"] if counts["gpus-per-task"] else per_gpu * gpus * nodes
    tasks = spread(total or per_node * nodes or max(sharing, nodes), nodes)
    if per_node and tasks[0] > per_node:
        raise CliError(options["ntasks"].describe(f"exceeds {nodes} nodes with {per_node} tasks each"))
    gpus = max(gpus, counts["gpus-per-task"] * tasks[0], _ceil(tasks[0], per_gpu) if per_gpu and total else 0)
    for name in ("cpus-per-gpu", "mem-per-gpu", "ntasks-per-gpu"):
        if name in options and not gpus:
            raise CliError(options[name].describe("requires GPUs, such as --gpus=1"))
    per_task = value_of(options, "cpus-per-task", values.positive, 1)
    cpus = max(tasks[0] * per_task, gpus * value_of(options, "cpus-per-gpu", values.positive, 0))
    units = zip(MEMORY, (1, cpus, gpus), strict=True)
    memory = sum(count * value_of(options, name, values.mebibytes, 0) for name, count in units)
    named = value_of(options, "nodelist", values.hosts, [])
    if named and (len(named) > 1 or nodes > 1):
        raise CliError(options["nodelist"].describe("is supported only with one name, for a job on one node"))
    capabilities = value_of(options, "constraint", _features, [])
    return Request(tasks, cpus, memory, gpus, next(iter(models), ""), "".join(named), capabilities)


def _ceil(amount: int, divisor: int) -> int:
    return -(-amount // divisor)


def _features(text: str) -> list[str]:
    if set(text) & set("|[]*()"):
        raise ValueError("expected node capabilities joined by &; alternatives and counts are not supported")
    return list(dict.fromkeys(filter(None, text.lower().replace(",", "&").split("&"))))


def choose_partition(options: Options, partitions: Sequence[Partition]) -> Partition:
    """Raises CliError if a partition does not exist."""
    by_name = {partition.name: partition for partition in partitions}
    option = options.get("partition") or Option("partition", "")
    names = (option.value or next((each.name for each in partitions if each.is_default), "default")).split(",")
    for name in names:
        if name not in by_name:
            problem = f'there is no partition "{name}"; the partitions are: {", ".join(by_name) or "none"}'
            raise CliError(option.describe(problem))
    if len(names) > 1:
        SBATCH.warn(option.describe(f"only {names[0]} is used, because a job waits in one partition"))
    return by_name[names[0]]


def fit(request: Request, options: Options, partition: Partition) -> Request:
    """Spell the GPU model as the nodes do, and resolve `--mem=0`. Raises CliError if too few nodes are large enough."""
    nodes = partition.nodes
    models = sorted({model for node in nodes for model in node.gpus if model})
    model = next((each for each in models if each.lower() == request.gpu_model.lower()), request.gpu_model)
    gpus = (
        f"{request.gpus} {model} GPUs (its models: {', '.join(models) or 'none'})" if model else f"{request.gpus} GPUs"
    )
    features, cpu_options = set(request.capabilities), ("cpus-per-task", "cpus-per-gpu", "ntasks-per-node", "ntasks")
    checks: list[tuple[Sequence[str], str, Callable[[Node], bool]]] = [
        (["nodes"], "that can run this project's jobs", lambda _node: True),
        (["nodelist"], f"named {request.node}", lambda node: request.node in ("", node.name)),
        (["constraint"], f"with the capabilities {', '.join(features)}", lambda node: features <= set(node.features)),
        (GPU_OPTIONS, f"with {gpus}", lambda node: sum(model in ("", each) for each in node.gpus) >= request.gpus),
        (cpu_options, f"with {request.cpus} CPUs", lambda node: node.cpus >= request.cpus),
        (MEMORY, f"with {request.memory_mib} MiB of memory", lambda node: node.memory_mib >= request.memory_mib),
    ]
    for names, description, is_met in checks:
        nodes = list(filter(is_met, nodes))
        if len(nodes) < len(request.tasks) and not partition.is_elastic:
            count = f"{len(nodes) or 'no'} node{'s' * (len(nodes) != 1)}"
            problem = f'partition "{partition.name}" has {count} {description}'
            cause = next((options[name] for name in names if name in options), None)
            hint = "`sinfo -o '%P %N %c %m %G %f'` lists the nodes' resources"
            if len(request.tasks) == 1 < request.tasks[0]:
                hint = f"tasks share one node unless --nodes is given; {hint}"
            raise CliError(cause.describe(problem) if cause else problem, hint=hint)
    if "mem" in options and not request.memory_mib:
        request = request._replace(memory_mib=min((node.memory_mib for node in nodes), default=0))
    return request._replace(gpu_model=model)
