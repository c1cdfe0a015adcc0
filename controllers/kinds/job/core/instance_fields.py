"""Sets and clears the status fields that say where a job's instance is, and which process it has."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.resources.kinds.job import JobStatus, TakenFrom
from rmctl.resources.model import updated


class Placement(NamedTuple):
    """The status fields that follow from an instance's allocation. There are no defaults, so none can be forgotten."""

    node: str | None
    tier: str | None
    zone: str | None
    instance_id: str | None
    instance_key: str | None
    devices: tuple[str, ...]
    gpu_index: int | None
    reservation: TakenFrom | None


UNPLACED = Placement(
    node=None, tier=None, zone=None, instance_id=None, instance_key=None, devices=(), gpu_index=None, reservation=None
)
NO_PROCESS = dict.fromkeys(
    (
        "address",
        "pid",
        "cpus",
        "gpu_problem",
        "unpinned_reason",
        "started_at",
        "ready_at",
        "startup",
        "listeners",
        "local_edge_ports",
    )
)
"""The fields that an agent's report fills in, apart from the ports, which a job keeps when it moves."""


def placed(status: JobStatus, placement: Placement) -> JobStatus:
    return updated(status, **placement._asdict())


def moved(status: JobStatus, placement: Placement) -> JobStatus:
    """Describe a move's new instance in place of the old one."""
    return updated(status, **placement._asdict(), **NO_PROCESS)


def without_instance(status: JobStatus) -> JobStatus:
    return updated(status, **UNPLACED._asdict(), **NO_PROCESS, ports=())
