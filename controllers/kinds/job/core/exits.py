"""Determines why a job's desired instance ended, and applies the corresponding recovery."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import restart_policy, retries, spare_crashes
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Exited, InstanceState, NodeLost, StartRefused
from rmctl.controllers.kinds.job.core.life import REPLACEABLE
from rmctl.controllers.kinds.job.core.restart_policy import InstanceEnd, Recovery
from rmctl.controllers.kinds.job.core.view import essentials
from rmctl.controllers.workloads.retry_rules import find_final_failure, list_breaking
from rmctl.resources.job_classes import breaks_bundle, is_finite
from rmctl.resources.kinds.job import Job, LastExit
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.exits import ExitCause
from rmctl.resources.values import changed

NODE_CAUSES: frozenset[ExitCause] = frozenset({"nodeLost", "fenced", "nodeShutdown"})
"""Exit causes that are reported as an eviction or reclamation instead, if the node was drained or reclaimed."""
SERVER_CAUSES: frozenset[ExitCause] = frozenset(
    {"evicted", "preempted", "reclaimed", "moveLost", "cancelled", "requeued"}
)
"""Exit causes that are determined by the server. They take precedence over what the agent reports later."""


def after_end(builder: DecisionBuilder, allocation: Allocation, state: InstanceState) -> DecisionBuilder:
    """Recover from the desired instance's exit. Its life state must be in `REPLACEABLE`."""
    if isinstance(state, StartRefused):
        image = builder.view.image_of_new_instance(allocation.node, builder.now)
        return _apply_recovery(
            builder, restart_policy.after_refusal(builder.job, builder.status, state.record, builder.now, image)
        )
    end = _observed_end(builder, allocation.node, state)
    if isinstance(state, Exited):
        builder = spare_crashes.record_exit(builder, state.row).with_status(ever_ran=True)
    if end.exit.is_success and builder.job.spec.keeps_data:
        builder = builder.with_status(data_node=allocation.node)  # a short run may never have been ready
    return _with_failed_tier(recover(builder.without_instance(), end), builder.status.tier)


def _with_failed_tier(builder: DecisionBuilder, name: str | None) -> DecisionBuilder:
    """A cloud instance's node is deleted once it is idle, so only the verdict can tell in which tier the job failed."""
    verdict = builder.status.verdict
    pool = builder.view.pool
    if verdict is None or verdict.reason != "RestartCeiling" or pool is None:
        return builder
    tier = pool.spec.tier(name or "")
    is_cloud = tier is not None and tier.scale_out == "elastic"
    return builder.with_status(verdict=updated(verdict, tier=name if is_cloud else None))


def find_breaking_job(builder: DecisionBuilder) -> Job | None:
    """Return an essential sibling that has failed permanently or is about to.

    Cron jobs, retries, and jobs that wait for another job to end run even in a broken bundle. A service is not held
    back by failed finite work.

    The bundle sets `placingStopped` only after the sibling has failed, so relying on that field would make the result
    depend on the order of reconciles.
    """
    spec = builder.job.spec
    if spec.schedule is not None or "ended" in spec.after.values() or builder.status.retry is not None:
        return None
    siblings = () if spec.node_service else builder.view.sibling_jobs
    failed = essentials(other for other in siblings if other.status.verdict)
    endangered = builder.view.essential_peers
    awaited = builder.view.awaited_entries
    if not is_finite(spec, awaited):
        failed = list_breaking(failed, siblings, awaited)
        endangered = [(job, view) for job, view in endangered if breaks_bundle(job.spec, awaited)]
    peers = (DecisionBuilder.of(job, view, builder.facts) for job, view in endangered)
    return find_final_failure(failed, siblings) or next((peer.job for peer in peers if _is_about_to_fail(peer)), None)


def _is_about_to_fail(builder: DecisionBuilder) -> bool:
    job = builder.job
    view = builder.view
    allocation = builder.wanted_allocation
    if allocation is None or job.spec.schedule is not None or job.status.migration is not None:
        return False
    state = builder.states[allocation.instance]
    if builder.wanted_life in REPLACEABLE:
        return _has_failed_for_good(after_end(builder, allocation, state))
    return allocation.node in view.evicting and _has_failed_for_good(
        recover(builder, eviction(builder, allocation.node))
    )


def _has_failed_for_good(builder: DecisionBuilder) -> bool:
    return builder.status.verdict is not None and builder.status.retry is None


def has_succeeded(builder: DecisionBuilder) -> bool:
    """Return True if the job has completed by exiting, rather than by reaching its end time."""
    return builder.status.phase == "completed" and not builder.status.ended


def with_last_exit(builder: DecisionBuilder) -> DecisionBuilder:
    """Record the exit of an instance that was stopped on request, unless the job has completed without it."""
    if has_succeeded(builder):
        return builder
    rows = (builder.view.instance(allocation.instance) for allocation in builder.ended_allocations)
    exits = [LastExit.of(row) for row in rows if row is not None and not row.alive]
    recorded = builder.status.last_exit
    if recorded is not None and recorded.cause in SERVER_CAUSES:
        matching = next(
            (last for last in exits if (last.node, last.attempt) == (recorded.node, recorded.attempt)), None
        )
        if matching is not None:
            return builder.with_status(last_exit=updated(matching, cause=recorded.cause, reason=recorded.reason))
    newest = max(exits, key=lambda last: last.at, default=None)
    if newest is None or (recorded is not None and recorded.at >= newest.at):
        return builder
    return builder.with_status(last_exit=newest)


def _observed_end(builder: DecisionBuilder, node: str, state: InstanceState) -> InstanceEnd:
    match state:
        case Exited(row=row):
            end = restart_policy.reported_end(row)
        case NodeLost():
            end = unreported(builder, node, "nodeLost", f"lost with {node}")
        case _:
            end = unreported(builder, node, "shimLost", f"{node} has no record of the instance that it started")
    if end.exit.cause in NODE_CAUSES and node in builder.view.interrupted:
        return unreported(builder, node, "reclaimed", f"lost with {node}, whose machine was reclaimed")
    if end.exit.cause in NODE_CAUSES and node in builder.view.evicting:
        return eviction(builder, node)
    return end


def eviction(builder: DecisionBuilder, node: str) -> InstanceEnd:
    cause: ExitCause = "reclaimed" if node in builder.view.interrupted else "evicted"
    return unreported(builder, node, cause, f"evicted by the drain of {node}")


def unreported(builder: DecisionBuilder, node: str, cause: ExitCause, reason: str) -> InstanceEnd:
    """Build the exit of an instance that the server ends, or whose end it infers."""
    return restart_policy.unreported_end(builder.job, builder.status, node, cause, reason, builder.now)


def recover(builder: DecisionBuilder, end: InstanceEnd) -> DecisionBuilder:
    awaited = builder.view.awaited_entries
    if builder.status.retry is not None:
        if not restart_policy.completes(builder.job.spec, end.exit, awaited):
            return _apply_recovery(builder, retries.after_failed_try(builder, end))
        builder = retries.recovered(builder)
    recovery = restart_policy.after_end(builder.job, builder.status, end, builder.view.pool, builder.now, awaited)
    return _apply_recovery(builder, retries.with_first_try(builder, end, recovery))


def _apply_recovery(builder: DecisionBuilder, result: Recovery) -> DecisionBuilder:
    refusing_node = () if result.refused_by is None else (Ref("node", result.refused_by),)
    return changed(builder, status=result.status).adding(events=result.events, enqueue=refusing_node)
