"""Reconciles a `pull-request` that has a policy: observe, decide, report, act."""

from __future__ import annotations

from collections.abc import Mapping

from rmctl import Context, Result, condition_true
from rmctl.controllers.definitions.shipped.pulls.connection import Disconnected, connect, unready
from rmctl.controllers.definitions.shipped.pulls.decision import Decision, decide, merged_as, remember
from rmctl.controllers.definitions.shipped.pulls.facts import OWN_STATUS, Facts, observe
from rmctl.controllers.definitions.shipped.pulls.models import Phase, PullRequest, PullRequestStatus, find_merged
from rmctl.controllers.definitions.shipped.pulls.policy import RepositorySpec
from rmctl.controllers.definitions.shipped.pulls.steps import Steps
from rmctl.controllers.providers.forge import Check, CheckState, Forge
from rmctl.resources.model import updated

ACTIVE_SECONDS = 3600.0
RECONNECT_SECONDS = 300.0
GOLDEN_RATIO = 1.618034
MAX_DESCRIPTION_LENGTH = 140
REPORTED_STATES: Mapping[Phase, CheckState] = {"merging": "passed", "blocked": "failed"}
DELETED = Decision("cancelled", "Cancelled", "is no longer managed")


async def reconcile(ctx: Context, resource: PullRequest, policy: RepositorySpec) -> Result:
    if find_merged(resource) or (resource.deleting and not ctx.effects.open):
        return ctx.settled()
    now = ctx.clock.now()
    try:
        async with connect(ctx, policy, resource.metadata.project) as connection:
            facts = await observe(connection, resource.spec, policy, now)
            before = remember(facts, resource.status)
            decision = DELETED if resource.deleting else decide(facts, before)
            await report(connection.forge, facts, decision)
            status = await Steps(ctx, connection, facts, resource.metadata.uid).advance(before, decision.step)
    except Disconnected as error:
        seconds = error.after or min(poll_seconds(resource, policy, resource.status, now), RECONNECT_SECONDS)
        return ctx.requeue_after(seconds, conditions=error.conditions)

    has_acted = status != before
    if status.merge_sha:
        decision = merged_as(status.merge_sha)
    status = updated(status, phase=decision.phase)
    if status != resource.status:
        status = updated(status, changed_at=now)
    if status.phase == "merged":
        return ctx.settled(status, conditions=[condition_true("Ready", decision.reason, decision.message)])
    conditions = unready(decision.reason, decision.message, stalled=status.phase == "blocked")
    seconds = 0.0 if has_acted else poll_seconds(resource, policy, status, now)
    return ctx.requeue_after(seconds, status, conditions=conditions)


async def report(forge: Forge, facts: Facts, decision: Decision) -> None:
    """Set the commit status if it differs. That is idempotent, so it needs no effect."""
    text = "".join(each for each in decision.message if each <= "\uffff")  # GitHub rejects the others, such as emoji
    status = Check(OWN_STATUS, REPORTED_STATES.get(decision.phase, "pending"), text[:MAX_DESCRIPTION_LENGTH].strip())
    if facts.pull.state == "open" and status not in facts.results.checks:
        await forge.set_status(facts.pull.head, status)


def poll_seconds(resource: PullRequest, policy: RepositorySpec, status: PullRequestStatus, now: float) -> float:
    """Poll ever less often while nothing changes. The repository reports everything but the results of checks."""
    if status.phase in ("updating", "merging"):
        return policy.poll_seconds
    quiet_seconds = now - (status.changed_at or now)
    idle_seconds = resource.spec.poll_seconds
    if quiet_seconds < ACTIVE_SECONDS:
        return min(max(quiet_seconds / 4, policy.poll_seconds), idle_seconds)
    offset = resource.spec.number * GOLDEN_RATIO * idle_seconds  # spreads the pull requests evenly over the interval
    return max((offset - now) % idle_seconds, policy.poll_seconds)
