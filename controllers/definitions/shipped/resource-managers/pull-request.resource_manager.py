"""The `pull-request` kind, which repairs failed checks, waits for approvals and merges the expected head."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from typing import Literal

from pydantic import Field

from rmctl import (
    Condition,
    Context,
    Deferred,
    Effect,
    NoWorkflow,
    Rejected,
    Resource,
    Result,
    Spec,
    condition_false,
    condition_true,
    resource_manager,
)
from rmctl.controllers.definitions.shipped.reviews import Verdict, verdict_of
from rmctl.git import Asked, Begun, Clone, Later, Login, Occupied, Place, begun, kept, later, vacated
from rmctl.github import API, GitHub, NotAuthorised, RateLimited, connected, site
from rmctl.resources import deletion


class PullRequestSpec(Spec):
    """A pull request, the head commit to merge, and the requirements for merging it."""

    repository: str = Field(pattern=r"^[A-Za-z0-9_.-]+/[A-Za-z0-9_.-]+$", description="The repository, as OWNER/NAME.")
    number: int = Field(ge=1, description="The pull request number.")
    expected_head_sha: str = Field(
        pattern=r"^[0-9a-f]{40}$", description="The commit to merge. Any other head blocks the merge."
    )
    merge_method: Literal["merge", "squash", "rebase"] = Field(default="squash", description="GitHub's merge method.")
    require_checks: Literal["all"] | tuple[str, ...] = Field(
        default="all",
        description="The check runs and commit statuses that must pass. `all` means all that currently exist, which "
        "may be none. In a list of names, a missing check counts as pending. Checks that share a name must all pass, "
        "unless a later run of the same workflow has superseded them.",
    )
    bypass_protection: bool = Field(
        default=False,
        description="Whether to merge despite branch protection or a merge queue, if the token is allowed to.",
    )
    require_approvals: int = Field(
        default=1,
        ge=0,
        le=100,
        description="The number of approvals that this commit needs from reviewers with write access. A change request "
        "from any such reviewer blocks the merge.",
    )
    workflow: str = Field(
        default="repair-pull-request",
        description="The repair workflow, which runs when checks have failed and none is still running. The default "
        "reruns the failed GitHub Actions jobs.",
    )
    max_repairs: int = Field(default=3, ge=0, le=100, description="The maximum number of repairs per commit.")
    poll_seconds: float = Field(default=30, ge=1, le=86_400, description="How often to poll GitHub, in seconds.")
    credential: str = Field(
        default="GITHUB_TOKEN",
        description="The server's environment variable that holds the token. List it in `definitions.passEnvironment`.",
    )
    review: str | None = Field(default=None, description="A workflow that must approve the commit before the merge.")
    checkout: Clone | None = Field(
        default=None,
        description="The absolute path of a clone on the server. If set, repairs and reviews get a git worktree.",
    )


class PullRequestStatus(Occupied):
    """The pull request's state as of the last reconcile."""

    phase: Literal["observing", "waiting", "repairing", "reviewing", "merging", "merged", "blocked"] = Field(
        default="observing", description="The current step. The Ready condition has the details."
    )
    head_sha: str | None = Field(default=None, description="The head commit that GitHub last reported.")
    merge_sha: str | None = Field(default=None, description="The commit that the merge created.")
    checks: dict[str, int] = Field(
        default_factory=dict, description="The number of required checks that are `passed`, `failed` and `pending`."
    )
    approvals: int = Field(default=0, description="The number of approvals of the expected commit.")
    repairs: int = Field(default=0, description="The number of finished repairs of the head commit.")
    refusals: int = Field(default=0, description="The number of merge attempts that GitHub rejected.")
    verdict: Verdict | None = Field(default=None, description="The result of the latest review.")


PullRequest = Resource[PullRequestSpec, PullRequestStatus]
BLOCKED_SECONDS = 300.0
"""The polling interval for a blocked pull request, in case the problem has been fixed."""
TRANSIENT_ERRORS = ("409", "405: Base branch was modified")
PHASES = {"Repairing": "repairing", "Reviewing": "reviewing"}
CANCEL_SECONDS = 5.0
"""The grace period for a cancelled run to exit before its worktree is removed."""
WORKTREE_FINALIZER = "pull-request/worktree"


@resource_manager("pull-request", spec=PullRequestSpec, status=PullRequestStatus, deadline=600)
async def reconcile(ctx: Context, resource: PullRequest) -> Result:
    spec = resource.spec
    async with connected(os.environ.get(spec.credential), os.environ.get("GITHUB_API_URL", API)) as github:
        try:
            return await step(ctx, resource, github)
        except RateLimited as limit:
            return ctx.requeue_after(limit.after, conditions=[condition_false("Ready", "RateLimited", str(limit))])
        except NotAuthorised as error:
            return block(ctx, resource.status, "NotAuthorised", f"GitHub rejected the credential: {error}")


async def step(ctx: Context, resource: PullRequest, github: GitHub) -> Result:
    """Advance the pull request by one step."""
    spec, status = resource.spec, resource.status
    await settle_old_merges(ctx, resource, github)
    if resource.deleting:
        return await clean_up(ctx, resource)
    pull = await github.pull_request(spec.repository, spec.number)
    if pull.head_sha != status.head_sha:
        run = None if status.worktree is None else status.run
        status = status.model_copy(update={"head_sha": pull.head_sha, "repairs": 0, "run": run})
    if pull.merged or pull.closed:
        status = collect_repair(ctx, status)
    if pull.merged:
        if merge_key(resource) in ctx.effects.open:
            await ensure_merged(ctx, resource, github)
        merged_status = status.model_copy(update={"phase": "merged", "merge_sha": pull.merge_sha})
        return await settle_without_worktree(
            ctx, resource, merged_status, condition_true("Ready", "Merged", f"was merged as {pull.merge_sha[:12]}")
        )
    if pull.closed:
        return block(ctx, status, "Closed", "was closed without being merged")
    if pull.head_sha != spec.expected_head_sha:
        message = f"the head is {pull.head_sha[:12]}, not {spec.expected_head_sha[:12]}: update expectedHeadSha"
        head_changed = condition_false("HeadValid", "HeadChanged", message)
        return block(ctx, status, "HeadChanged", message, head_changed)
    if status.strays(place_of(resource)):
        return await settle_without_worktree(
            ctx, resource, status, condition_false("Ready", "Observing", "replacing its worktree")
        )
    return await proceed(ctx, resource, status, github, mergeable=pull.mergeable, behind=pull.behind)


async def proceed(
    ctx: Context,
    resource: PullRequest,
    status: PullRequestStatus,
    github: GitHub,
    *,
    mergeable: bool | None,
    behind: bool,
) -> Result:
    """Once the head matches, wait for checks and approvals, repair any failed checks, and merge."""
    spec, valid = resource.spec, condition_true("HeadValid", "Matches")
    required = None if spec.require_checks == "all" else spec.require_checks
    checks = await github.checks(spec.repository, spec.expected_head_sha, required)
    counts = {name: len(getattr(checks, name)) for name in ("passed", "failed", "pending")}
    status = status.model_copy(update={"checks": counts})
    if checks.failed:
        failed = f"failed: {', '.join(checks.failed)}"
        running = (await github.checks(spec.repository, spec.expected_head_sha)).pending
        if running and status.run is None:
            message = f"{failed}; waiting for {', '.join(running)} before the repair"
            return wait(ctx, resource, status, "ChecksPending", message, valid)
        return await repair(ctx, resource, status, github, failed, valid)
    status = collect_repair(ctx, status)
    if checks.pending:
        message = f"waiting for {', '.join(checks.pending)}"
        running = (await github.checks(spec.repository, spec.expected_head_sha)).pending
        missing = sorted(set(checks.pending) - set(running))
        if missing:
            message += f"; no check named {', '.join(missing)} exists yet"
        return wait(ctx, resource, status, "ChecksPending", message, valid)
    approvals = await github.approvals(spec.repository, spec.number, spec.expected_head_sha)
    status = status.model_copy(update={"approvals": approvals})
    if spec.review is not None:
        reviewed = await review(ctx, resource, status, spec.review, valid)
        if isinstance(reviewed, Result):
            return reviewed
        status = reviewed
    if approvals < spec.require_approvals:
        message = f"has {approvals} of {spec.require_approvals} approvals"
        if mergeable is False:
            message += "; resolve its conflicts first, because a new commit needs new approvals"
        elif behind and not spec.bypass_protection:
            message += "; update its branch first, because a new commit needs new approvals"
        return wait(ctx, resource, status, "ApprovalPending", message, valid)
    if mergeable is False:
        return block(ctx, status, "Conflict", "has merge conflicts: resolve them in the branch", valid)
    match None if spec.bypass_protection else await github.find_merge_blocker(spec.repository, spec.number):
        case Deferred(reason=message):
            return wait(ctx, resource, status, "Merging", message, valid)
        case Rejected(error=message, code=reason):
            return wait(ctx, resource, status, reason, message, valid)
    merge = await ensure_merged(ctx, resource, github)
    if merge.state == "rejected":
        status = status.model_copy(update={"refusals": status.refusals + 1})
        message = f"the merge was rejected: {merge.error}"
        if merge.error.startswith(TRANSIENT_ERRORS if mergeable else ("409", "405")):
            return wait(ctx, resource, status, "Merging", message, valid)
        return block(ctx, status, "MergeRejected", message, valid)
    merging = status.model_copy(update={"phase": "merging"})
    return ctx.requeue(merging, conditions=[condition_false("Ready", "Merging", "is being merged"), valid])


async def ensure_merged(ctx: Context, resource: PullRequest, github: GitHub) -> Effect:
    """Merge the expected head, at most once per spec generation."""
    spec, head = resource.spec, resource.spec.expected_head_sha
    effect: Effect = await ctx.effects.ensure(
        key=merge_key(resource),
        kind="github-merge",
        request={"repository": spec.repository, "number": spec.number, "expectedHeadSha": head},
        observe=lambda: github.observe_merge(spec.repository, spec.number),
        apply=lambda: github.merge(
            spec.repository, spec.number, head, spec.merge_method, bypass_protection=spec.bypass_protection
        ),
    )
    return effect


def merge_key(resource: PullRequest) -> str:
    """Return the merge's effect key. It encodes the whole request, so the result can be found after a spec change."""
    spec = resource.spec
    target = f"{spec.repository}:{spec.number}:{resource.status.refusals}"
    return f"merge:{resource.metadata.generation}:{spec.expected_head_sha}:{target}"


async def settle_old_merges(ctx: Context, resource: PullRequest, github: GitHub) -> None:
    """Resolve the open merge effects of older specs, cancelling any that were not applied."""
    for key in sorted(ctx.effects.open):
        if key.startswith("merge:") and (key != merge_key(resource) or resource.deleting):
            _, _, head, repository, number, _ = key.split(":")
            await ctx.effects.ensure(
                key=key,
                kind="github-merge",
                request={"repository": repository, "number": int(number), "expectedHeadSha": head},
                observe=partial(github.observe_merge, repository, int(number)),
                apply=lambda: Rejected("cancelled: the spec changed or the resource was deleted", "cancelled"),
            )


async def repair(
    ctx: Context, resource: PullRequest, status: PullRequestStatus, github: GitHub, failed: str, valid: Condition
) -> Result:
    """Start the next repair or wait for the current one, up to `maxRepairs`."""
    spec, repairs = resource.spec, status.repairs
    if repairs >= spec.max_repairs:
        message = f"checks are still failing after {repairs} repairs; {failed}"
        if not await github.failed_runs(spec.repository, spec.expected_head_sha):
            message += "; GitHub cannot rerun commit statuses, so rerun them in your CI system"
        return block(ctx, status, "RepairsExhausted", message, valid)
    key = f"repair:{spec.repository}:{spec.number}:{status.head_sha}:{repairs + 1}"
    if status.run is None:
        ctx.event("ChecksFailed", failed, "Warning")
    started = await ensure_run(ctx, resource, status, key, spec.workflow, failed, valid)
    if isinstance(started, Result):
        return started
    status, run = started.status, started.run
    if status.run is None:
        status = status.model_copy(update={"repairs": repairs + 1})
        return wait(ctx, resource, status, "ChecksPending", f"repair {repairs + 1} {run.state}; {failed}", valid)
    message = f"repair {repairs + 1} of {spec.max_repairs} is {run.state}; {failed}"
    return wait(ctx, resource, status, "Repairing", message, valid)


def collect_repair(ctx: Context, status: PullRequestStatus) -> PullRequestStatus:
    """Count a repair that has finished, when no check is failing. Unlike `repair`, this never starts a run."""
    if status.run is None or not is_repairing(status) or status.run.key in ctx.workflows.open:
        return status
    return status.model_copy(update={"run": None, "repairs": status.repairs + 1})


def count_awaited_repair(before: PullRequestStatus, outcome: Later[PullRequestStatus]) -> Later[PullRequestStatus]:
    """Count a repair that finished during this reconcile, while a review or the worktree's removal was awaiting it."""
    if not is_repairing(before) or outcome.status.run is not None:
        return outcome
    return replace(outcome, status=outcome.status.model_copy(update={"repairs": before.repairs + 1}))


def is_repairing(status: PullRequestStatus) -> bool:
    """Return True if the current run is a repair of the head commit."""
    if status.run is None or not status.has_begun:
        return False
    return status.run.key.startswith("repair:") and status.run.input["headSha"] == status.head_sha


async def review(
    ctx: Context, resource: PullRequest, status: PullRequestStatus, workflow: str, valid: Condition
) -> PullRequestStatus | Result:
    """Return the updated status if the review approved the commit. Otherwise return the reconcile's result."""
    key = f"review:{resource.metadata.generation}:{status.head_sha}"
    verdict = status.verdict
    if verdict is None or verdict.key != key:
        started = await ensure_run(ctx, resource, status, key, workflow, "review pending", valid)
        if isinstance(started, Result):
            return started
        status, run = started.status, started.run
        if status.run is not None:
            return wait(ctx, resource, status, "Reviewing", f"{workflow} is {run.state}", valid)
        verdict = verdict_of(run, workflow)
        status = status.model_copy(update={"verdict": verdict})
    return status if verdict.approved else block(ctx, status, "ReviewRejected", verdict.words, valid)


async def ensure_run(
    ctx: Context,
    resource: PullRequest,
    status: PullRequestStatus,
    key: str,
    workflow: str,
    detail: str,
    valid: Condition,
) -> Begun[PullRequestStatus] | Result:
    """Return the run for this head, or the reconcile's result if the run cannot start yet."""
    spec, place, head = resource.spec, place_of(resource), resource.spec.expected_head_sha
    run_input = {"repository": spec.repository, "number": spec.number, "headSha": head, "credential": spec.credential}
    if place is not None:
        run_input["worktree"] = place.path
    reason = "Reviewing" if key.startswith("review:") else "Repairing"
    try:
        outcome = await begun(ctx, status, Asked(key=key, workflow=workflow, input=run_input), place, head)
    except NoWorkflow as error:
        status = status.model_copy(update={"run": None})
        return block(ctx, status, "NoWorkflow", f"{error}; {detail}", valid)
    if isinstance(outcome, Begun):
        return outcome
    if outcome.reason == "Unusable":
        return block(ctx, outcome.status, "CheckoutUnusable", f"spec.checkout: {outcome.words}", valid)
    ready = condition_false(
        "Ready", outcome.reason or reason, f"{outcome.words}; {detail}" if outcome.words else detail
    )
    return later(resource, WORKTREE_FINALIZER, count_awaited_repair(status, outcome), ready, valid)


def place_of(resource: PullRequest) -> Place | None:
    """Return a unique location for the worktree, or None if there is no checkout."""
    spec, metadata = resource.spec, resource.metadata
    if spec.checkout is None:
        return None
    name = f"{metadata.project}+{spec.repository.replace('/', '+')}+{spec.number}+{metadata.uid[:8]}"
    token = os.environ.get(spec.credential)
    login = Login(site(os.environ.get("GITHUB_API_URL", API)), token) if token else None
    return Place(spec.checkout, name, metadata.generation, f"refs/pull/{spec.number}/head", login)


async def clean_up(ctx: Context, resource: PullRequest) -> Result:
    """Remove a deleted resource's worktree, once its cancelled runs have had time to exit."""
    status = resource.status
    seconds = (resource.metadata.deletion_timestamp or 0.0) + CANCEL_SECONDS - ctx.clock.now()
    if status.worktree is not None and status.has_begun and seconds > 0:
        return ctx.requeue_after(seconds)
    deleting = condition_false("Ready", "Deleting", deletion.DELETING_PREFIX)
    return await settle_without_worktree(ctx, resource, status.model_copy(update={"run": None}), deleting)


async def settle_without_worktree(
    ctx: Context, resource: PullRequest, status: PullRequestStatus, ready: Condition
) -> Result:
    """Remove the worktree if there is one, then settle."""
    removal = count_awaited_repair(status, await vacated(ctx, status))
    if not removal.words:
        return ctx.settled(status, conditions=[ready], finalizers=kept(resource, WORKTREE_FINALIZER, status))
    if removal.reason == "CloneGone":
        ctx.event("CloneGone", removal.words, "Warning")
    removed = condition_false("WorktreeRemoved", removal.reason or "InUse", removal.words)
    if removal.status.worktree is None:
        removed = condition_true("WorktreeRemoved", removal.reason or "Removed", removal.words)
    return later(resource, WORKTREE_FINALIZER, removal, ready, removed)


def wait(
    ctx: Context, resource: PullRequest, status: PullRequestStatus, reason: str, message: str, valid: Condition
) -> Result:
    updated = status.model_copy(update={"phase": PHASES.get(reason, "waiting")})
    ready = condition_false("Ready", reason, message)
    return ctx.requeue_after(resource.spec.poll_seconds, updated, conditions=[ready, valid])


def block(ctx: Context, status: PullRequestStatus, reason: str, message: str, *extra: Condition) -> Result:
    """Mark the pull request as blocked until someone applies a new spec or acts on GitHub."""
    updated = status.model_copy(update={"phase": "blocked"})
    blocked = [condition_false("Ready", reason, message), condition_true("Stalled", reason, message)]
    if reason == "HeadChanged":
        return ctx.settled(updated, conditions=[*blocked, *extra])
    return ctx.requeue_after(BLOCKED_SECONDS, updated, conditions=[*blocked, *extra])
