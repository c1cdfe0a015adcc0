"""Times the start of a job with `unhealthyAfterSeconds`, whose agent never stops it for being unready."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.workloads.rollout.inputs import describe_overdue
from rmctl.resources.instants import next_after
from rmctl.resources.kinds.job_fields.startup import Startup, StartupState
from rmctl.resources.reasons import Reason


def track(builder: DecisionBuilder) -> DecisionBuilder:
    """Update `status.startup`. It uses the server's clock, because the node's may be wrong."""
    spec = builder.job.spec
    wanted = builder.wanted_state
    before = builder.status.startup
    is_starting = isinstance(wanted, Running) and wanted.row.state == "running"
    if not is_starting or spec.unhealthy_after_seconds is None or spec.readiness is None:
        return builder.with_status(startup=None)
    since = builder.now
    if before is not None and before.instance_id == builder.wanted:
        if builder.wanted_life != "starting":  # its node is silent, so it may have become ready
            return builder
        since = min(since, before.since)
    unhealthy_at = since + spec.unhealthy_after_seconds
    overdue_at = since + spec.readiness.grace_seconds
    state: StartupState = "starting"
    if builder.now >= overdue_at:
        state = "overdue"
    elif builder.now >= unhealthy_at:
        state = "unhealthy"
    startup = Startup(instance_id=builder.wanted, since=since, state=state)
    return builder.with_status(startup=startup).requeue_at(next_after(builder.now, (unhealthy_at, overdue_at)))


def find_stall(builder: DecisionBuilder) -> tuple[Reason, str] | None:
    """A job that gets only one attempt ends a `wait` after its grace period, as it would by failing."""
    if builder.job.spec.requirements.on_runtime_failure != "drop":
        return None
    problem = describe_overdue(builder.job.spec, builder.status)
    return None if problem is None else ("NotReady", f"{problem}. It keeps running; check its log and its probe")
