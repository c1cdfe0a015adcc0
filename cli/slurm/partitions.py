"""Pools and their nodes, as Slurm's partitions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.cli.client.fetching import fetch_all
from rmctl.cli.client.kinds import NODE, POOL
from rmctl.cli.client.session import Session
from rmctl.cli.views.wire import Document, metadata, name, spec, status

OWNER_LABEL = "rmctl/driver.owner"


class Node(NamedTuple):
    """`state` is Slurm's, and `gpus` holds the model of each GPU."""

    name: str
    state: str
    cpus: int
    memory_mib: int
    gpus: list[str]
    features: Sequence[str]
    runs_owners: bool = False


class Partition(NamedTuple):
    name: str
    is_default: bool
    is_elastic: bool
    max_time_seconds: float | None
    nodes: list[Node]


def fetch_partitions(session: Session) -> list[Partition]:
    pools, nodes = fetch_all(session, POOL).items, sorted(fetch_all(session, NODE).items, key=_natural_order)
    return [
        Partition(
            name(pool),
            len(pools) == 1 or name(pool) == "default",
            any(tier.get("scaleOut") == "elastic" for tier in spec(pool).get("tiers", ())),
            (spec(pool).get("queue") or {}).get("maxTimeSeconds"),
            [_node(node) for node in nodes if spec(node)["pool"] == name(pool)],
        )
        for pool in pools
    ]


def _natural_order(node: Document) -> tuple[str, int, str]:
    return name(node).rstrip("0123456789"), len(name(node)), name(node)


def _node(node: Document) -> Node:
    cores, vcpu, memory = (status(node).get("capacity", {}).get(key, {}) for key in ("cores", "vcpu", "memory"))
    state = "idle" if not vcpu.get("reserved") else "mix" if vcpu.get("free", 0) >= 1 else "alloc"
    if status(node).get("phase") != "running":
        state = "down"
    elif spec(node).get("cordoned") or status(node).get("noSchedule"):
        state = "drain" if state == "idle" else "drng"
    return Node(
        name(node),
        state,
        int(min(cores.get("cap", 0), vcpu.get("cap", 0))),
        int(memory.get("cap", 0)),
        [gpu.get("model") or "" for gpu in status(node).get("gpus", ())],
        status(node).get("capabilities", ()),
        OWNER_LABEL in metadata(node).get("labels", {}),
    )
