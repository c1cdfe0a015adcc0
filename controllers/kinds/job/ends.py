"""Works out why a job's wanted instance ends, and applies the recovery that follows."""

from __future__ import annotations

from rmctl.controllers.kinds.job import recovery
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.instances import ENDED, Exited, InstanceState, NodeLost, StartRefused
from rmctl.controllers.kinds.job.recovery import End, Recovery
from rmctl.resources.kinds.job import Job, LastExit
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.exits import ExitCause
from rmctl.resources.values import changed

WITH_NODE: frozenset[ExitCause] = frozenset({"nodeLost", "fenced", "nodeShutdown"})
"""Causes that the termination or reclaim of the node's machine explains, if there was one."""
BY_SERVER: frozenset[ExitCause] = frozenset({"evicted", "preempted", "reclaimed", "moveLost"})
"""Causes that only the server knows. They take precedence over what the agent reports later."""


def after_end(builder: DecisionBuilder, claim: Allocation, state: InstanceState) -> DecisionBuilder:
    """Recover from the end of the wanted instance, whose `state` is one of `ENDED`."""
    if isinstance(state, StartRefused):
        image = builder.view.image_of_new_instance(claim.node, builder.now)
        return _applied(builder, recovery.after_refusal(builder.job, builder.status, state.record, builder.now, image))
    end = _observed_end(builder, claim.node, state)
    if isinstance(state, Exited):
        builder = builder.with_status(ever_ran=True)
    container = builder.job.spec.container
    if (end.exit.cause, end.exit.code) == ("exited", 0) and container is not None and container.keeps_data:
        builder = builder.with_status(data_node=claim.node)  # a short run may never have been ready
    return _recovered(builder.without_instance(), end)


def end_instance(builder: DecisionBuilder, node: str, cause: ExitCause, reason: str) -> DecisionBuilder:
    """Give up the wanted instance. The cause is committed together with the command that stops it."""
    return _recovered(builder, _unreported(builder, node, cause, reason))


def evict(builder: DecisionBuilder, node: str) -> DecisionBuilder:
    return _recovered(builder, _eviction(builder, node))


def find_breaking_job(builder: DecisionBuilder) -> Job | None:
    """An essential sibling that has failed for good, or will in its next reconcile. A cron job runs regardless.

    The bundle sets `placingStopped` only after that, and the order of the reconciles must not matter.
    """
    if builder.job.spec.schedule is not None:
        return None
    neighbours = (DecisionBuilder.of(job, view, builder.facts) for job, view in builder.view.neighbours)
    return builder.view.failed_essential or next((one.job for one in neighbours if _is_about_to_fail(one)), None)


def _is_about_to_fail(builder: DecisionBuilder) -> bool:
    job, view, claim = builder.job, builder.view, builder.wanted_claim
    if claim is None or job.spec.schedule is not None or job.status.migration is not None:
        return False
    state = builder.states[claim.instance]
    if isinstance(state, ENDED):
        return after_end(builder, claim, state).status.verdict is not None
    return claim.node in view.ending and evict(builder, claim.node).status.verdict is not None


def with_last_exit(builder: DecisionBuilder) -> DecisionBuilder:
    """Record the exit of an instance that was told to stop."""
    rows = (builder.view.instance(claim.instance) for claim in builder.ended_claims)
    exits = [LastExit.of(row) for row in rows if row is not None and not row.alive]
    known = builder.status.last_exit
    if known is not None and known.cause in BY_SERVER:
        same = next((last for last in exits if (last.node, last.attempt) == (known.node, known.attempt)), None)
        if same is not None:
            return builder.with_status(last_exit=same.model_copy(update={"cause": known.cause, "reason": known.reason}))
    newest = max(exits, key=lambda last: last.at, default=None)
    if newest is None or (known is not None and known.at >= newest.at):
        return builder
    return builder.with_status(last_exit=newest)


def _observed_end(builder: DecisionBuilder, node: str, state: InstanceState) -> End:
    match state:
        case Exited(row=row):
            end = recovery.reported_end(row)
        case NodeLost():
            end = _unreported(builder, node, "nodeLost", f"lost with {node}")
        case _:
            end = _unreported(builder, node, "shimLost", f"{node} does not know the instance that it started")
    if end.exit.cause in WITH_NODE and node in builder.view.interrupted:
        return _unreported(builder, node, "reclaimed", f"lost with {node}, whose machine was taken away")
    if end.exit.cause in WITH_NODE and node in builder.view.ending:
        return _eviction(builder, node)
    return end


def _eviction(builder: DecisionBuilder, node: str) -> End:
    cause: ExitCause = "reclaimed" if node in builder.view.interrupted else "evicted"
    return _unreported(builder, node, cause, f"ended with the drain of {node}")


def _unreported(builder: DecisionBuilder, node: str, cause: ExitCause, reason: str) -> End:
    return recovery.unreported_end(builder.job, builder.status, node, cause, reason, builder.now)


def _recovered(builder: DecisionBuilder, end: End) -> DecisionBuilder:
    return _applied(builder, recovery.after_end(builder.job, builder.status, end, builder.view.pool, builder.now))


def _applied(builder: DecisionBuilder, result: Recovery) -> DecisionBuilder:
    refusing_node = () if result.refused_by is None else (Ref("node", result.refused_by),)
    return changed(builder, status=result.status).adding(events=result.events, wake=refusing_node)
