"""Chooses a pull request's next step. Everything here is a pure function of the facts and the status."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import SequenceMatcher
from typing import NamedTuple

from rmctl.controllers.definitions.shipped.pulls import authority
from rmctl.controllers.definitions.shipped.pulls.facts import OWN_STATUS, Facts, required_names
from rmctl.controllers.definitions.shipped.pulls.models import Phase, PullRequestStatus, Step
from rmctl.controllers.definitions.shipped.pulls.policy import matches_check
from rmctl.controllers.providers.forge import Check
from rmctl.resources.model import updated
from rmctl.resources.records.messages import abridged

MAX_REPAIRS = 3
MAX_OTHER_CHECKS = 3
PUSH_LAG_SECONDS = 60.0
"""How long a forge may go on reporting the previous head."""
NO_CHECKS = "no check is required, so nothing is merged: set requireChecks, or protect the branch"


class Decision(NamedTuple):
    """The message is public, because it becomes a commit status."""

    phase: Phase
    reason: str
    message: str
    step: Step | None = None


def remember(facts: Facts, status: PullRequestStatus) -> PullRequestStatus:
    """Bring the status up to date. A closed pull request keeps its last checks and authorization."""
    pull = facts.pull
    status = updated(status, merge_sha=pull.merge_sha if pull.state == "merged" else None)
    if pull.state != "open":
        return status
    if pull.head != status.head_sha:
        status = updated(status, head_sha=pull.head, reruns=(), refusal=None, refusals=0)
    if pull.updated_at != status.updated_at:
        status = updated(status, updated_at=pull.updated_at, refusal=None)
    if (pushed := _last_push_by_a_person(facts)) not in (None, status.repairs_since):
        status = updated(status, repairs_since=pushed, repairs=0, repair_error=None)
    if (digest := facts.policy.repairs_digest) != status.repairs_digest:
        status = updated(status, repairs_digest=digest, repairs=0, repair_error=None)
    status = updated(status, reviewed={str(review.id): review.commit for review in facts.reviews} | status.reviewed)
    return updated(
        status,
        title=pull.title,
        approvals=len(authority.approvals(facts, status)),
        authorization=authority.find_authorization(facts, status),
        trusted_heads=authority.trusted_heads(facts, status),
        checks={
            "passed": len(facts.checks_that_are("passed")),
            "failed": len(facts.checks_that_are("failed")),
            "pending": len(facts.checks_that_are("pending")) + len(facts.missing_checks),
        },
    )


def decide(facts: Facts, status: PullRequestStatus) -> Decision:
    """The first rule that applies decides. A pull request that passes them all is merged."""
    rules = (
        stop_if_ended,
        await_expected_head,
        report_obstacle,
        fix_failed_checks,
        await_authorization,
        await_checks,
        await_branch_rules,
        await_turn,
        update_branch,
    )
    for rule in rules:
        if decision := rule(facts, status):
            return decision
    return Decision("merging", "Merging", "is being merged", Step(action="merge", head=facts.pull.head))


def stop_if_ended(facts: Facts, _: PullRequestStatus) -> Decision | None:
    pull = facts.pull
    if pull.state == "merged":
        return merged_as(pull.merge_sha)
    if pull.state == "closed":
        return Decision("cancelled", "Cancelled", "was closed without being merged")
    if pull.base != facts.policy.base:
        return Decision("cancelled", "Cancelled", f"no longer targets {facts.policy.base}")
    if not facts.policy.select.matches(pull):
        return Decision("cancelled", "Cancelled", "is no longer selected for merging")
    if pull.is_draft:
        return Decision("cancelled", "Cancelled", "is a draft")
    return None


def await_expected_head(facts: Facts, status: PullRequestStatus) -> Decision | None:
    head = facts.pull.head
    for commit in status.commits:
        if commit.parent == head and commit.pushed_at and facts.now < commit.pushed_at + PUSH_LAG_SECONDS:
            return Decision(status.phase, "Updating", f"is being updated to {commit.sha:.12}")
    if facts.spec.expected_head_sha not in authority.lineage(head, status.commits):
        return Decision("waiting", "HeadChanged", f"the head is {head:.12}, not {facts.spec.expected_head_sha:.12}")
    return None


def report_obstacle(facts: Facts, status: PullRequestStatus) -> Decision | None:
    if not required_names(facts.policy, facts.base):
        return Decision("blocked", "NoChecks", NO_CHECKS)
    if facts.pull.has_conflicts:
        return Decision("blocked", "Conflict", describe_conflict(facts))
    if status.refusal and facts.now < status.refusal.until:
        return Decision("blocked", status.refusal.reason, status.refusal.message)
    return None


def fix_failed_checks(facts: Facts, status: PullRequestStatus) -> Decision | None:
    failed = facts.checks_that_are("failed")
    if not failed:
        return None
    head = facts.pull.head
    problem = f"{names_of(failed)} failed"
    runs = [check.run for check in failed if check.run]
    if facts.checks_that_are("pending") or not all(run.is_finished for run in runs):
        return Decision("waiting", "AwaitingChecks", f"{problem}; waiting for the running checks")
    for run in runs:
        if run.attempt == 1 and str(run.id) not in status.reruns:
            rerun = Step(action="rerun", head=head, using=str(run.id))
            return Decision("repairing", "Rerunning", f"{problem}; rerunning {run.name}", rerun)
    rules = [rule for rule in facts.policy.repairs if any(matches_check(rule.checks, check.name) for check in failed)]
    if not rules:
        return Decision("blocked", "ChecksFailed", f"{problem}: push a fix")
    if facts.pull.is_fork:
        return Decision("blocked", "ChecksFailed", f"{problem}, and forks are not repaired: push a fix")
    if status.repairs >= MAX_REPAIRS:
        return Decision("blocked", "RepairsExhausted", f"{problem}, and could not be repaired: push a fix")
    repair = Step(action="repair", head=head, using=rules[0].digest)
    return Decision("repairing", "Repairing", f"{problem}; repair {status.repairs + 1} of {MAX_REPAIRS}", repair)


def await_authorization(facts: Facts, status: PullRequestStatus) -> Decision | None:
    if objectors := [review.author for review in facts.reviews if not review.approves]:
        return Decision("waiting", "ChangesRequested", f"{', '.join(objectors)} requested changes")
    if status.authorization is not None:
        return None
    message = f"has {status.approvals} of {facts.policy.require_approvals} approvals"
    reviewers = {review.author for review in facts.reviews}
    if facts.account in (*reviewers, facts.pull.author):
        message += f"; {facts.account} is rmctl's own account, and authorizes nothing"
    elif outdated := reviewers - authority.approvals(facts, status).keys():
        message += f"; it has changed since {', '.join(sorted(outdated))} approved it"
    elif facts.pull.author in facts.policy.trusted:
        message += "; the forge does not show that only trusted accounts have changed it"
    return Decision("waiting", "AwaitingApproval", message)


def await_checks(facts: Facts, _: PullRequestStatus) -> Decision | None:
    awaited = sorted({check.name for check in facts.checks_that_are("pending")})
    awaited += [f"{name} (not started)" for name in facts.missing_checks]
    # During a rerun, a failed check is briefly unlisted, and one of the same name could pass for it.
    awaited = awaited or [run.description for run in facts.results.runs if run.is_rerunning]
    if not awaited:
        return None
    message = f"waiting for {', '.join(awaited)}"
    if facts.missing_checks and (others := _describe_other_checks(facts)):
        message += f"; the commit also has {others}"
    return Decision("waiting" if facts.spec.hold else "updating", "AwaitingChecks", message)


def await_branch_rules(facts: Facts, _: PullRequestStatus) -> Decision | None:
    # A branch that requires rmctl's own status blocks every pull request until it is being merged.
    if facts.pull.is_blocked and OWN_STATUS not in facts.base.required_checks:
        return Decision("waiting", "BranchProtected", f"the protection rules of {facts.policy.base} are not met")
    return None


def await_turn(facts: Facts, _: PullRequestStatus) -> Decision | None:
    return Decision("queued", "Queued", "is waiting for its turn") if facts.spec.hold else None


def update_branch(facts: Facts, _: PullRequestStatus) -> Decision | None:
    if not facts.is_behind:
        return None
    update = Step(action="update", head=facts.pull.head, using=facts.base.head)
    return Decision("updating", "Updating", f"is being updated with {facts.policy.base}", update)


def merged_as(sha: str) -> Decision:
    return Decision("merged", "Merged", f"was merged as {sha:.12}")


def describe_conflict(facts: Facts) -> str:
    return f"conflicts with {facts.policy.base}: resolve the conflicts in its branch"


def names_of(checks: Iterable[Check]) -> str:
    return ", ".join(sorted({check.name for check in checks}))


def _describe_other_checks(facts: Facts) -> str:
    """Name the checks that are not required. Those that resemble a missing check come first, to reveal a typo."""
    missing = facts.missing_checks

    def similarity(name: str) -> float:
        return max(SequenceMatcher(None, name, wanted).ratio() for wanted in missing)

    excluded = {OWN_STATUS, *(check.name for check in facts.required_checks)}
    others = {check.name for check in facts.results.checks} - excluded
    names = sorted(others, key=lambda name: (-similarity(name), name))
    return abridged(names, MAX_OTHER_CHECKS)


def _last_push_by_a_person(facts: Facts) -> str | None:
    """Gitea does not mark bots, so the accounts that the policy names are taken for bots too."""
    bots = {facts.account, *facts.policy.trusted, *facts.policy.select.authors}
    heads = [push.head for push in facts.pushes if push.account not in bots and not push.account.endswith("[bot]")]
    return heads[-1] if heads else None
