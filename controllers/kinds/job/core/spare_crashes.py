"""Keeps a service with `afterRestartLimit: retry` off the hot spares, once one of them has not helped it.

Its crashes then have a cause that all nodes share, such as a lost source, and every spare that it takes is replaced.
The same is assumed of a version that would be retried although it crashes before it has ever been ready for a minute.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.workloads.rollout.proof import PROOF_SECONDS
from rmctl.resources.kinds.job import LastExit
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.exits import FAILURE_CAUSES


def record_exit(builder: DecisionBuilder, row: Instance) -> DecisionBuilder:
    if not builder.job.spec.states_retry or LastExit.of(row).cause not in FAILURE_CAUSES:
        return builder
    if row.ready_at is not None and row.at - row.ready_at >= PROOF_SECONDS:
        return builder.with_status(crashed_on_spare=None)
    node = builder.view.fleet.node(row.node)
    if node is None or node.spare is None:
        return builder
    return builder.with_status(crashed_on_spare=row.node)


def forget_once_stable(builder: DecisionBuilder) -> DecisionBuilder:
    if builder.status.crashed_on_spare is None:
        return builder
    state = builder.wanted_state
    if builder.wanted_life != "serving" or not isinstance(state, Running) or state.row.ready_at is None:
        return builder
    stable_at = state.row.ready_at + PROOF_SECONDS
    if builder.now < stable_at:
        return builder.requeue_at(stable_at)
    return builder.with_status(crashed_on_spare=None)


def avoided_spares(builder: DecisionBuilder) -> dict[str, str]:
    """Return the spares to exclude from the job's placement, each with the reason."""
    reason = explain_avoidance(builder)
    if reason is None:
        return {}
    return {node.name: reason for node in builder.view.fleet.pool(builder.job.spec.pool) if node.unconsumed_spare}


def explain_avoidance(builder: DecisionBuilder) -> str | None:
    """Return why the job avoids spares, or None."""
    if (spare := builder.status.crashed_on_spare) is not None:
        return f"the job crashed on the hot spare {spare}, and has not been ready for a minute since"
    view, spec = builder.view, builder.job.spec
    is_retried = view.keeps_trying and spec.states_retry and (view.proof is not None or spec.retries_until_end)
    if is_retried and view.proof != "thisVersion" and builder.status.consecutive_failures:
        return "the job has crashed, and its version has never been ready for a minute"
    return None
