"""Members who book GPUs and submit jobs on a `QueueStage`, through the API's rules."""

from __future__ import annotations

from typing import Any

from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.services import Caller
from rmctl.resources.instants import rfc3339
from rmctl.store import resources
from tests.support.queue_stage import QueueStage

HOUR = 3600
SPOT: dict[str, Any] = {"preemptible": True, "priority": -100}
LIMITS = {"maxDurationSeconds": 8 * HOUR, "horizonSeconds": 24 * HOUR, "maxGpuHours": 20}
ANA = Caller("ana", "member", frozenset({"user--ana"}), has_personal_projects=True)
ADMIN = Caller("root", has_personal_projects=True)
R = "user--ana/r"
BATCH: dict[str, Any] = {"requirements": {"onRuntimeFailure": "drop"}, "runToCompletion": True}
"""What `sbatch` submits."""
LONG: dict[str, Any] = {"seconds": 8 * HOUR, **BATCH}
QUEUE = {
    "backfill": True,
    "projects": {"*": {"limits": {"gpu": 4}}},
    "memberReservations": LIMITS,
    "maxTimeSeconds": 48 * HOUR,
}
BEN = Caller("ben", "member", frozenset({"user--ben"}), has_personal_projects=True)


def later(stage: QueueStage, seconds: int) -> str:
    return rfc3339(int(stage.fleet.clock.time) + seconds)


def apply(stage: QueueStage, kind: str, name: str, spec: dict[str, Any], caller: Caller) -> str:
    """Write through the API's rules, and return the warnings."""
    project, _, name = name.partition("/")
    manifest = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name, "project": project}, "spec": spec}
    options = WriteOptions("rmctl", caller=caller)
    (result,) = stage.fleet.store.write(lambda tx: batch.apply(tx, [read(manifest)], options))
    stage.fleet.advance(1)
    return "\n".join(result.warnings)


def book(stage: QueueStage, gpus: int = 4, name: str = R, caller: Caller = ANA, **spec: Any) -> str:
    defaults = {"pool": "local", "devices": [{"class": "gpu", "count": gpus}], "durationSeconds": HOUR}
    return apply(stage, "reservation", name, defaults | spec, caller)


def edit(stage: QueueStage, resource: Any, **fields: Any) -> None:
    stage.fleet.write(lambda tx: resources.replace(tx, resource, document=resource.document | fields))


def jobs_on(stage: QueueStage, project: str) -> int:
    claims = stage.fleet.manager.fleet.view.node("n1").claims.values()
    return sum(claim.owner.startswith(project) and not claim.is_booking for claim in claims)
