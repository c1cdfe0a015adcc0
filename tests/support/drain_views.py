"""Builds views for the drain controller, and reads its decisions."""

from __future__ import annotations

from typing import Any

from rmctl.controllers.cloud.supply import NO_SUPPLY
from rmctl.controllers.kinds.drain.controller import DrainController
from rmctl.controllers.kinds.drain.jobs import ObservedJob
from rmctl.controllers.kinds.drain.view import DrainView
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING
from rmctl.placement import Amounts, FleetView, NodeView
from rmctl.resources.instants import instant
from rmctl.resources.kinds.drain import DRAIN_LABEL, Drain, DrainSpec, DrainStatus
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus, MovePhase
from rmctl.resources.kinds.migration import Migration, MigrationSpec, MigrationStatus, PhaseTimes
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.names import Ref
from tests.support.builders import a_job_spec, a_pool

NOON = instant("2026-03-02T12:00:00Z")


def a_drain(status: DrainStatus | None = None, *, generation: int = 1, **spec: Any) -> Drain:
    document = {"node": "a", **spec}
    parsed = DrainSpec.model_validate(document)
    return Drain(Ref("drain", "a"), "d", generation, 1, parsed, status or DrainStatus(), document, created_at=NOON)


def a_pool_with(**fields: Any) -> Pool:
    return Pool(Ref("pool", "local"), "p", 1, 1, PoolSpec.model_validate(a_pool(**fields)), PoolStatus())


def a_job(name: str = "web", *, node: str = "a", **spec: Any) -> Job:
    parsed = JobSpec.model_validate(a_job_spec(name, **spec))
    status = JobStatus(phase="running", node=node)
    return Job(Ref("job", f"b.primary.{name}", "default"), f"u-{name}", 1, 1, parsed, status)


def a_move(job: Job, phase: MovePhase, *, by: str = "", at: float = NOON, **fields: Any) -> Migration:
    outcome = phase if phase in ("done", "aborted", "lost") else None
    status = MigrationStatus(
        phase=phase,
        outcome=outcome,
        strategy="stopThenStart",
        phases=(PhaseTimes(name=phase, started_at=at),),
        **fields,
    )
    spec = MigrationSpec(job="b/primary/web")
    labels = {DRAIN_LABEL: by} if by else {}
    return Migration(Ref("migration", "0a1b2c3d", job.project), "m", 1, 1, spec, status, labels=labels, created_at=at)


def a_view(
    *jobs: ObservedJob, spare_vcpu: int = 4, provider: str = "agent", pool: Pool | None = None, **more: Any
) -> DrainView:
    fleet = FleetView()
    labels = {"rmctl/driver.process": ("1", "system")}
    for name, vcpu in (("a", 4), ("b", spare_vcpu)):
        fleet.put_node(NodeView(name=name, pool="local", tier="local", capacity=Amounts(vcpu * 1000), labels=labels))
    spec = NodeSpec.model_validate({"pool": "local", "provider": provider})
    node = Node(Ref("node", "a"), "n", 1, 1, spec, NodeStatus(phase="running"))
    pool = pool or a_pool_with()
    return DrainView(
        node=node,
        pool=pool,
        jobs=jobs,
        fleet=fleet,
        provisioners={"local": Provisioner(pool, DEFAULT_SCHEDULING, NO_SUPPLY)},
        **more,
    )


def here(job: Job, *moves: Migration) -> ObservedJob:
    return ObservedJob(job.ref, job, migrations=moves)


def decide(drain: Drain, view: DrainView, seconds: float = 0.0) -> Decision:
    return DrainController().decide(drain, view, Facts(NOON + seconds))


def job_states(decision: Decision) -> list[tuple[str, str, str]]:
    assert isinstance(decision.status, DrainStatus)
    return [(job.job_id, job.status, job.reason) for job in decision.status.jobs]
