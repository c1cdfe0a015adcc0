"""Presenter for pull requests, a custom kind that ships with rmctl."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rmctl.api.http.presenters.base import Findings, Presenter, Sources, joined
from rmctl.api.http.presenters.job import last_output
from rmctl.api.http.presenters.report import Fact, Link, Row, Section, Url
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import Name, command
from rmctl.resources.durations import format_age
from rmctl.resources.instants import timestamp
from rmctl.resources.kinds.custom import Defined
from rmctl.resources.kinds.job import Job
from rmctl.resources.records.exits import exit_status
from rmctl.resources.records.workflow_run import RunRecord
from rmctl.store import resources, workflow_runs, workflow_steps
from rmctl.store.db.transaction import Tx

SHORT_SHA_LENGTH = 12
OUTPUT_LINES = 5
PUSH_A_FIX = "push a fix, then apply its commit as expectedHeadSha"
NEXT_STEPS = {
    "ChecksPending": "wait for the checks to finish",
    "AwaitingChecks": "have CI test this commit, or change requireChecks",
    "Repairing": "wait for the repair to finish",
    "Reviewing": "wait for the review to finish",
    "ApprovalPending": "ask a reviewer with write access to approve the final commit",
    "ChangesRequested": "ask those reviewers to approve it, or dismiss their reviews",
    "Draft": "mark it as ready for review",
    "BaseChanged": "restore its base or, to merge into the new one, delete this resource and apply it again",
    "BranchProtected": "meet the base branch's rules on GitHub; if that adds a commit, apply it as expectedHeadSha",
    "MergeQueueRequired": "add it to the merge queue on GitHub",
    "Merging": "wait for the merge to finish",
    "EffectUnknown": "wait for rmctl to find out whether the merge succeeded",
    "RateLimited": "wait for GitHub's rate limit to reset",
    "HeadChanged": "review the new head, then apply it as expectedHeadSha",
    "ReviewRejected": PUSH_A_FIX,
    "RepairsExhausted": f"rerun the failed checks, or {PUSH_A_FIX}",
    "Conflict": "resolve the conflicts, then apply the new commit as expectedHeadSha",
    "NoWorkflow": "define the missing workflow, or name a different one in the spec",
    "CheckoutUnusable": "point checkout at a git clone on the server",
    "NotAuthorised": "give the server a valid GitHub token",
    "MergeRejected": "fix the problem that GitHub reported; the merge will be retried",
    "Closed": "reopen it on GitHub, or delete this resource",
    "Merged": "none",
}
"""What the user should do, by Ready reason. With a policy, the message says it."""
PREDICATE_REASONS = frozenset(
    {
        "Merged",
        "Merging",
        "Closed",
        "ApprovalPending",
        "AwaitingApproval",
        "Conflict",
        "Draft",
        "Queued",
        "Updating",
        "Cancelled",
        "Held",
    }
)


class PullRequestPresenter(Presenter[Defined]):
    """Treats every field as optional, because a project can replace the kind with its own definition."""

    kind = "pull-request"

    def has_subject(self) -> bool:
        return self.ready.reason not in PREDICATE_REASONS

    def lists_changes(self) -> bool:
        """A repository rewrites its children's specs whenever the queue moves."""
        return self.resource.owner is None or "policy" not in self.resource.document

    def facts(self) -> Iterable[Fact]:
        spec, status = self.resource.document, self.resource.status.own
        has_policy = "policy" in spec
        facts = (
            Fact("Title", str(status.get("title") or ""), wide=True),
            Fact("URL", Url(status.get("url") or ""), wide=True),
            Fact("Repository", str(spec.get("repository") or "")),
            Fact("Head", _head(status.get("headSha"), None if has_policy else spec.get("expectedHeadSha"))),
            Fact("Checks", _checks(status.get("checks"), is_merged=self.ready.reason == "Merged"), wide=True),
            Fact("Last repair", str(status.get("repairError") or ""), wide=True),
            Fact("Next step", "" if has_policy else NEXT_STEPS.get(self.ready.reason, ""), wide=True),
        )
        yield from (fact for fact in facts if fact.text)
        yield from super().facts()

    def details(self, tx: Tx, /) -> Iterable[Section]:
        status = self.resource.status.own
        if {"story", "commits", "reviewed"} <= status.keys():
            yield Section("story", "Timeline", tuple(self._tell_story(tx, status["story"])))
        if "policy" in self.resource.document and {"headSha", "commits", "reviewed"} <= status.keys():
            yield Section("commits", "Commits", tuple(_chain(status)))
            if "error" in status.get("answer", {}):
                lines = status["answer"]["message"].splitlines()
                yield Section("answer", "Unposted message", tuple((f"| {line}",) for line in lines))

    def _tell_story(self, tx: Tx, story: Iterable[Document]) -> Iterator[Row]:
        for milestone in story:
            yield format_age(self.now - timestamp(milestone["at"])), milestone["text"]
            if "url" in milestone:
                yield "", Url(milestone["url"])
            run = workflow_runs.find(tx, self.resource.uid, milestone["run"]) if "run" in milestone else None
            for job in _jobs_that_ran(tx, run):
                yield from (("", f"| {line}") for line in last_output(tx, job).rows[-OUTPUT_LINES:])
                if (ended := job.status.last_exit) and ended.code != 0:
                    yield "", joined(exit_status(ended.code, ended.signal), ended.reason, separator=": ")
                yield "", Link(job.ref, command("logs", Name(job.ref), project=job.project))

    def explain(self, tx: Tx, sources: Sources, /) -> Findings:
        findings = super().explain(tx, sources)
        if not self.resource.status.own.get("repairError") or self.ready.reason == "Merged":
            return findings
        jobs = _jobs_that_ran(tx, workflow_runs.find_last_finished(tx, self.resource.uid))
        logs = (command("logs", Name(job.ref)) for job in jobs)
        return findings._replace(steps=(*logs, *findings.steps))


def _jobs_that_ran(tx: Tx, run: RunRecord | None) -> Iterator[Job]:
    """Yield a workflow run's jobs, unless they have expired."""
    if run is None:
        return
    for step in workflow_steps.list_of(tx, run.run_id):
        if step.job is not None:
            children = resources.children(tx, step.job.uid)
            yield from (child for child in children if isinstance(child, Job) and child.status.ever_ran)


def _chain(status: Document) -> Iterator[Row]:
    """Yield the last commit that someone pushed, and then those that rmctl derived from it."""
    derived = {commit["sha"]: commit for commit in status["commits"]}
    chain = [status["headSha"]]
    while chain[0] in derived:
        chain.insert(0, derived[chain[0]]["parent"])
    authorization = status.get("authorization", {})
    authority = "" if authorization else "not authorized"
    for sha in chain:
        origin = f"rmctl: {derived[sha]['subject']}" if sha in derived else "pushed to the branch"
        if sha == authorization.get("commit"):
            how = "approved by" if authorization["how"] == "approved" else "pushed by the trusted account"
            yield sha[:SHORT_SHA_LENGTH], origin, f"{how} {', '.join(authorization['by'])}"
            authority = "inherits that authority"
        else:
            yield sha[:SHORT_SHA_LENGTH], origin, authority


def _head(reported: object, expected: object) -> str:
    """Return the abbreviated head commit, followed by the expected commit if the two differ."""
    actual, wanted = (str(sha or "")[:SHORT_SHA_LENGTH] for sha in (reported, expected))
    return actual if not expected or reported == expected else joined(actual, f"expected {wanted}")


def _checks(counts: object, *, is_merged: bool) -> str:
    """Summarize the required checks, as in `1 failed, 2 passed`. Empty until they have been read from GitHub."""
    if not isinstance(counts, dict) or not counts:
        return ""
    states = [state for state in ("failed", "pending", "passed", "skipped") if counts.get(state)]
    summary = joined(*(f"{counts[state]} {state}" for state in states)) or "none"
    is_outdated = is_merged and any(state in ("failed", "pending") for state in states)  # polling stops at the merge
    return f"{summary} (last recorded before the merge)" if is_outdated else summary
