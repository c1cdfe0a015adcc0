"""Converts the options of `sbatch` or `srun` to the resources that a job needs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.cli.errors import CliError
from rmctl.cli.slurm.allocation import ceil_div, spread
from rmctl.cli.slurm.options import Option, Options
from rmctl.cli.slurm.values import Gpus
from rmctl.resources.names import NODE_NAME

MEMORY = ("mem", "mem-per-cpu", "mem-per-gpu")
CPUS = ("cpus-per-task", "cpus-per-gpu")
GPUS = ("gres", "gpus-per-node", "gpus", "gpus-per-task")
REQUEUE = ("requeue", "no-requeue")
NODE_LISTS = ("nodelist", "nodefile")
MAX_NODES = 64
"""Of a gang, and in one expression of a selector."""


class SlurmRequest(NamedTuple):
    """`tasks` has one count per node. The amounts are per node, and enough for the node with the most tasks.

    The job runs only on the `named` nodes, if there are any.
    """

    tasks: list[int]
    cpus: int
    memory_mib: int
    gpus: int
    gpu_model: str
    named: Sequence[str] = ()
    excluded: Sequence[str] = ()

    @property
    def node(self) -> str:
        """The node that the job is pinned to, if it has only one to choose from."""
        return self.named[0] if len(self.named) == 1 else ""

    @property
    def node_selector(self) -> str:
        if self.named:
            return "" if self.node else f"{NODE_NAME} in ({', '.join(self.named)})"
        groups = (self.excluded[start : start + MAX_NODES] for start in range(0, len(self.excluded), MAX_NODES))
        return ", ".join(f"{NODE_NAME} notin ({', '.join(group)})" for group in groups)


def merge(*levels: Sequence[Option]) -> Options:
    """An option overrides earlier ones and their alternatives, but two alternatives on one level are an error."""
    merged = Options()
    for level in levels:
        for option in level:
            group = next((group for group in (MEMORY, CPUS, REQUEUE, NODE_LISTS) if option.name in group), ())
            for other in [merged.pop(name) for name in group if name in merged]:
                if other in level and other.name != option.name and group != REQUEUE:
                    raise CliError(option.describe(f"cannot be combined with --{other.name}"))
            merged[option.name] = option
    return merged


def read_request(options: Options) -> SlurmRequest:
    """Raises CliError."""
    gres, gpus_per_node, all_gpus, gpus_per_task = (options.value(name, Gpus()).number for name in GPUS)
    models = {options.value(name).model: name for name in GPUS if options.value(name, Gpus()).model}
    if len(models) > 1:
        raise options.error(list(models.values())[-1], "a job can use only one GPU model")
    total, per_node, per_gpu = (options.value(name, 0) for name in ("ntasks", "ntasks-per-node", "ntasks-per-gpu"))
    named = _named_nodes(options)
    needed = ceil_div(total, per_node) if total and per_node else 1
    nodes = options.value("nodes", max(needed, min(len(named), total or MAX_NODES)))
    if 0 < total < nodes:
        options.warn(options["nodes"].describe(f"reduced to {total}, the number of tasks"))
        nodes = total
    if nodes > MAX_NODES:
        raise options.error("nodes" if "nodes" in options else "ntasks", f"a job can have {MAX_NODES} nodes at most")
    if all_gpus % nodes:
        options.warn(options["gpus"].describe(f"rounded up, because each of the {nodes} nodes gets the same number"))
    gpus = max(gres, gpus_per_node, ceil_div(all_gpus, nodes))
    sharing = all_gpus // gpus_per_task if gpus_per_task else per_gpu * gpus * nodes
    tasks = spread(total or per_node * nodes or max(sharing, nodes), nodes)
    if 0 < per_node < tasks[0]:
        raise options.error("ntasks", f"exceeds {nodes} nodes with {per_node} tasks each")
    if per_node > tasks[0]:
        problem = f"only an upper bound, because --ntasks={total} puts {tasks[0]} on a node; remove one of the two"
        options.warn(options["ntasks-per-node"].describe(problem))
    gpus = max(gpus, gpus_per_task * tasks[0], ceil_div(tasks[0], per_gpu) if per_gpu and total else 0)
    for name in ("cpus-per-gpu", "mem-per-gpu", "ntasks-per-gpu"):
        if name in options and not gpus:
            raise options.error(name, "requires GPUs, such as --gpus=1")
    cpus = max(tasks[0] * options.value("cpus-per-task", 1), gpus * options.value("cpus-per-gpu", 0))
    cpus = max(cpus, options.value("mincpus", 0))
    memory = sum(count * options.value(name, 0) for name, count in zip(MEMORY, (1, cpus, gpus), strict=True))
    if 0 < len(named) < nodes:
        raise options.error(_list_option(options), f"the job needs {nodes} nodes; name all of them, or use --exclude")
    if "array" in options and nodes > 1:
        hint = "with --nodes=1, each task runs on one of the named nodes" if named else ""
        raise options.error("array", "the tasks of an array cannot span several nodes", hint)
    request = SlurmRequest(tasks, cpus, memory, gpus, next(iter(models), ""), named, _excluded_nodes(options))
    _check_layout(options, request)
    return request


def _list_option(options: Options) -> str:
    return "nodefile" if "nodefile" in options else "nodelist"


def _named_nodes(options: Options) -> list[str]:
    named = list(dict.fromkeys(options.value(_list_option(options), ())))
    if len(named) > MAX_NODES:
        raise options.error(_list_option(options), f"can name {MAX_NODES} nodes at most; use --exclude for the others")
    return named


def _excluded_nodes(options: Options) -> list[str]:
    excluded = options.value("exclude", [])
    if isinstance(excluded, ValueError):
        options.warn(options["exclude"].describe(f"ignored: {excluded}"))
        return []
    return list(excluded)


def _check_layout(options: Options, request: SlurmRequest) -> None:
    """These options can be ignored only as long as the tasks get the same nodes and GPUs without them."""
    if options.value("distribution") == "cyclic" and len(request.tasks) > 1 and request.tasks[0] > 1:
        raise options.error("distribution", "not supported with several tasks on each of several nodes; use block")
    binding = options.value("gpu-bind")
    if binding and request.gpus > 1:
        name, number = binding
        given = {"gpus-per-task": options.value("gpus-per-task", Gpus()).number}
        given["ntasks-per-gpu"] = options.value("ntasks-per-gpu", 0)
        if given[name] != number and not (number == 1 and 1 in given.values()):
            raise options.error("gpu-bind", f"not supported on its own; add --{name}={number}")
