"""Pools as Slurm's partitions: which one a job waits in, and the names that its nodes use."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import NODE, POOL
from rmctl.cli.client.session import Session
from rmctl.cli.errors import CliError
from rmctl.cli.slurm.options import Option, Options
from rmctl.cli.slurm.request import NODE_LISTS, SlurmRequest
from rmctl.cli.views.wire import Document, name, spec, status
from rmctl.resources.names import PERSONAL_PREFIX


class Partition(NamedTuple):
    name: str
    is_default: bool
    spec: Document
    nodes: list[Document]

    @property
    def is_elastic(self) -> bool:
        return any(tier.get("scaleOut") == "elastic" for tier in self.spec.get("tiers", ()))

    @property
    def gpu_models(self) -> list[str]:
        return sorted({gpu["model"] for node in self.nodes for gpu in status(node).get("gpus", ()) if gpu.get("model")})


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


def with_known_names(request: SlurmRequest, options: Options, partition: Partition) -> SlurmRequest:
    """Spell the GPU model as the nodes do, and skip excluded names that match no node. Raises CliError."""
    known = {name(node) for node in partition.nodes}
    unknown = [each for each in request.named if each not in known]
    if unknown and not (partition.is_elastic and request.node):  # a pinned job may wait for its instance
        option = next(each for each in NODE_LISTS if each in options)
        raise options.error(option, f'partition "{partition.name}" has no nodes named {unknown[0]}')
    if both := [each for each in request.named if each in request.excluded]:
        raise options.error("exclude", f"{both[0]} is also a requested node")
    wanted = request.gpu_model
    model = next((each for each in partition.gpu_models if each.lower() == wanted.lower()), wanted)
    return request._replace(gpu_model=model, excluded=sorted(known.intersection(request.excluded)))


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


def amount(node: Document, resource: str, field: str = "cap") -> float:
    return float(status(node).get("capacity", {}).get(resource, {}).get(field, 0))
