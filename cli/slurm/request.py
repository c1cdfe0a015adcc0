"""Converts the options of `sbatch` or `srun` to the resources that a job needs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.cli.errors import CliError
from rmctl.cli.slurm.allocation import ceil_div, spread
from rmctl.cli.slurm.options import Option, Options
from rmctl.cli.slurm.table.sbatch import SBATCH
from rmctl.cli.slurm.values import Gpus

MEMORY = ("mem", "mem-per-cpu", "mem-per-gpu")
CPUS = ("cpus-per-task", "cpus-per-gpu")
GPUS = ("gres", "gpus-per-node", "gpus", "gpus-per-task")
REQUEUE = ("requeue", "no-requeue")
MAX_NODES = 64


class Request(NamedTuple):
    """`tasks` has one count per node. The amounts are per node, and enough for the node with the most tasks."""

    tasks: list[int]
    cpus: int
    memory_mib: int
    gpus: int
    gpu_model: str
    node: str


def merge(*levels: Sequence[Option]) -> Options:
    """An option overrides earlier ones and their alternatives, but two alternatives on one level are an error."""
    merged = Options()
    for level in levels:
        for option in level:
            group = next((group for group in (MEMORY, CPUS, REQUEUE) if option.name in group), ())
            for other in [merged.pop(name) for name in group if name in merged]:
                if other in level and other.name != option.name and group != REQUEUE:
                    raise CliError(option.describe(f"cannot be combined with --{other.name}"))
            merged[option.name] = option
    return merged


def read_request(options: Options) -> Request:
    """Raises CliError."""
    gres, gpus_per_node, all_gpus, gpus_per_task = (options.value(name, Gpus()).number for name in GPUS)
    models = {options.value(name).model: name for name in GPUS if options.value(name, Gpus()).model}
    if len(models) > 1:
        raise options.error(list(models.values())[-1], "a job can use only one GPU model")
    total, per_node, per_gpu = (options.value(name, 0) for name in ("ntasks", "ntasks-per-node", "ntasks-per-gpu"))
    nodes = options.value("nodes", ceil_div(total, per_node) if total and per_node else 1)
    if 0 < total < nodes:
        SBATCH.warn(options["nodes"].describe(f"reduced to {total}, the number of tasks"))
        nodes = total
    if nodes > MAX_NODES:
        raise options.error("nodes" if "nodes" in options else "ntasks", f"a job can have {MAX_NODES} nodes at most")
    if all_gpus % nodes:
        SBATCH.warn(options["gpus"].describe(f"rounded up, because each of the {nodes} nodes gets the same number"))
    gpus = max(gres, gpus_per_node, ceil_div(all_gpus, nodes))
    sharing = all_gpus // gpus_per_task if gpus_per_task else per_gpu * gpus * nodes
    tasks = spread(total or per_node * nodes or max(sharing, nodes), nodes)
    if 0 < per_node < tasks[0]:
        raise options.error("ntasks", f"exceeds {nodes} nodes with {per_node} tasks each")
    if per_node > tasks[0]:
        problem = f"only an upper bound, because --ntasks={total} puts {tasks[0]} on a node; remove one of the two"
        SBATCH.warn(options["ntasks-per-node"].describe(problem))
    gpus = max(gpus, gpus_per_task * tasks[0], ceil_div(tasks[0], per_gpu) if per_gpu and total else 0)
    for name in ("cpus-per-gpu", "mem-per-gpu", "ntasks-per-gpu"):
        if name in options and not gpus:
            raise options.error(name, "requires GPUs, such as --gpus=1")
    cpus = max(tasks[0] * options.value("cpus-per-task", 1), gpus * options.value("cpus-per-gpu", 0))
    memory = sum(count * options.value(name, 0) for name, count in zip(MEMORY, (1, cpus, gpus), strict=True))
    named = options.value("nodelist", [])
    if len(named) * nodes > 1:
        raise options.error("nodelist", "is supported only with one name, for a job on one node")
    if "array" in options and nodes > 1:
        raise options.error("array", "the tasks of an array cannot span several nodes")
    return Request(tasks, cpus, memory, gpus, next(iter(models), ""), "".join(named))
