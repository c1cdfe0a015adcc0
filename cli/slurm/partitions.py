"""Pools as Slurm's partitions: which one a job waits in, and whether it can ever fit there."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import NODE, POOL
from rmctl.cli.client.session import Session
from rmctl.cli.errors import CliError
from rmctl.cli.slurm.options import Option, Options
from rmctl.cli.slurm.request import CPUS, GPUS, MEMORY, NODE_LISTS, SlurmRequest
from rmctl.cli.views.wire import Document, metadata, name, spec, status

OWNER_LABEL = "rmctl/driver.owner"
PERSONAL_PREFIX = "user--"
"""As in `resources.owners`, which takes too long to import."""
WRONG_NODES = {
    False: ("runs only the jobs of members' personal projects", "submit from a member's account, after `rmctl login`"),
    True: ("has no nodes for personal projects", "choose another partition, or start its agents with --run-as-owner"),
}
"""The problem and its remedy, by whether the project is personal."""


class Partition(NamedTuple):
    name: str
    is_default: bool
    spec: Document
    nodes: list[Document]


def fetch_partitions(session: Session) -> list[Partition]:
    pools, nodes = (session.client.get(paths.collection(kind, ""))["items"] for kind in (POOL, NODE))
    nodes.sort(key=lambda node: host_order(name(node)))
    default = name(pools[0]) if len(pools) == 1 else "default"
    return [
        Partition(name(pool), name(pool) == default, spec(pool), [n for n in nodes if spec(n)["pool"] == name(pool)])
        for pool in pools
    ]


def host_order(host: str) -> tuple[str, int, str]:
    """Sort by name, and then by the number at its end."""
    return host.rstrip("0123456789"), len(host), host


def choose_partition(options: Options, partitions: Sequence[Partition]) -> Partition:
    """Raises CliError if a partition does not exist."""
    by_name = {partition.name: partition for partition in partitions}
    option = options.get("partition") or Option("partition", "", None)
    names = (option.text or next((each.name for each in partitions if each.is_default), "default")).split(",")
    if unknown := [each for each in names if each not in by_name]:
        raise CliError(
            option.describe(f'there is no partition "{unknown[0]}"; the partitions are: {", ".join(by_name)}')
        )
    if len(names) > 1:
        options.warn(option.describe(f"only {names[0]} is used, because a job waits in one partition"))
    return by_name[names[0]]


def fit(request: SlurmRequest, options: Options, partition: Partition, project: str) -> SlurmRequest:
    """Spell the GPU model as the nodes do, resolve `--mem=0`, and skip excluded names that match no node.

    Raises CliError if too few nodes are suitable.
    """
    nodes, features = partition.nodes, options.value("constraint", [])
    is_personal = project.startswith(PERSONAL_PREFIX)
    is_elastic = any(tier.get("scaleOut") == "elastic" for tier in partition.spec.get("tiers", ()))
    if nodes and not is_elastic and all(_runs_owners(node) != is_personal for node in nodes):
        problem, remedy = WRONG_NODES[is_personal]
        raise CliError(f'partition "{partition.name}" {problem}, and the project is {project}', hint=remedy)
    _check_limits(request, options, partition, project)
    models = sorted({model for node in nodes for model in _gpus(node) if model})
    model = next((each for each in models if each.lower() == request.gpu_model.lower()), request.gpu_model)
    gpus = f"{model} GPUs (its models: {', '.join(models) or 'none'})" if model else "GPUs"
    cpus, memory, count = request.cpus, request.memory_mib, request.gpus
    request = _with_known_nodes(request, options, partition, is_elastic=is_elastic)
    named, excluded = request.named, request.excluded
    checks: list[tuple[Sequence[str], str, Callable[[Document], bool]]] = [
        (["nodes"], "that can run this project's jobs", lambda node: _runs_owners(node) == is_personal),
        (NODE_LISTS, f"named {', '.join(named)}", lambda node: not named or name(node) in named),
        (["exclude"], "besides these", lambda node: name(node) not in excluded),
        (
            ["constraint"],
            "with these capabilities",
            lambda node: {*features} <= {*status(node).get("capabilities", ())},
        ),
        (GPUS, f"with {count} {gpus}", lambda node: sum(model in ("", each) for each in _gpus(node)) >= count),
        (
            ("mincpus", *CPUS, "ntasks-per-node", "ntasks"),
            f"with {cpus} CPUs",
            lambda node: amount(node, "vcpu") >= cpus,
        ),
        (MEMORY, f"with {memory} MiB of memory", lambda node: amount(node, "memory") >= memory),
    ]
    for names, description, is_met in checks:
        nodes = list(filter(is_met, nodes))
        if len(nodes) < len(request.tasks) and not is_elastic:
            noun = "node" if len(nodes) == 1 else "nodes"
            problem = f'partition "{partition.name}" has {len(nodes) or "no"} {noun} {description}'
            cause = next((options[each] for each in names if each in options), None)
            hint = "tasks share one node unless you set --nodes" if len(request.tasks) == 1 < request.tasks[0] else ""
            raise CliError(cause.describe(problem) if cause else problem, hint=hint)
    closed = [name(node) for node in nodes if status(node).get("noSchedule")]
    if closed and len(nodes) - len(closed) < len(request.tasks) and not is_elastic:
        options.warn(f"the job will wait, because {', '.join(closed)} is not accepting jobs; see sinfo")
    if options.value("mem") == 0:
        memory = min((int(amount(node, "memory")) for node in nodes), default=0)
    return request._replace(gpu_model=model, memory_mib=memory)


def _with_known_nodes(
    request: SlurmRequest, options: Options, partition: Partition, *, is_elastic: bool
) -> SlurmRequest:
    known = {name(node) for node in partition.nodes}
    unknown = [each for each in request.named if each not in known]
    if unknown and not (is_elastic and request.node):  # a pinned job may wait for its instance
        option = next(each for each in NODE_LISTS if each in options)
        raise options.error(option, f'partition "{partition.name}" has no nodes named {unknown[0]}')
    if both := [each for each in request.named if each in request.excluded]:
        raise options.error("exclude", f"{both[0]} is also a requested node")
    return request._replace(excluded=sorted(known.intersection(request.excluded)))


def longest_time(options: Options, partition: Partition, project: str) -> int:
    """Return the time limit in seconds, or 0. With `--time-min`, a member's is lowered to what the pool allows."""
    limit, least = int(options.value("time", 0)), int(options.value("time-min", 0))
    if 0 < limit < least:
        raise options.error("time-min", "exceeds --time")
    maximum = (partition.spec.get("queue") or {}).get("maxTimeSeconds")
    if not (least and maximum and project.startswith(PERSONAL_PREFIX)):
        return limit
    if least > maximum:
        raise options.error("time-min", f'exceeds the maximum of partition "{partition.name}", {maximum:g} seconds')
    return int(min(limit or maximum, maximum))


def _check_limits(request: SlurmRequest, options: Options, partition: Partition, project: str) -> None:
    policies = (partition.spec.get("queue") or {}).get("projects", {})
    limits = policies.get("*", {}).get("limits", {}) | policies.get(project, {}).get("limits", {})
    needs = (("gpu", request.gpus, GPUS), ("vcpu", request.cpus, CPUS), ("memoryMiB", request.memory_mib, MEMORY))
    for resource, per_node, names in needs if options.value("qos") != "preemptible" else ():
        if (total := per_node * len(request.tasks)) > limits.get(resource, total):
            problem = (
                f"the job needs {total} {resource} in all, but project {project} is limited to {limits[resource]:g}"
            )
            cause = next((options[each] for each in names if each in options), None)
            raise CliError(cause.describe(problem) if cause else problem, hint="request less, or use --qos=preemptible")


def amount(node: Document, resource: str, field: str = "cap") -> float:
    return float(status(node).get("capacity", {}).get(resource, {}).get(field, 0))


def _gpus(node: Document) -> list[str]:
    return [gpu.get("model") or "" for gpu in status(node).get("gpus", ())]


def _runs_owners(node: Document) -> bool:
    return OWNER_LABEL in metadata(node).get("labels", {})
