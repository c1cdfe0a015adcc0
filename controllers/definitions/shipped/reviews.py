"""The verdict of a workflow that reviews a pull request."""

from __future__ import annotations

from rmctl.controllers.definitions.sdk.child_runs import Run
from rmctl.resources.model import Frozen

MAX_WORDS = 1000
SHAPE = '{"approved": true}, or {"approved": false, "words": "…"}'


class Verdict(Frozen):
    """The result of a review."""

    key: str
    """The key of the review's workflow run."""
    approved: bool
    """Whether the review approved the commit."""
    words: str = ""
    """The reason for a rejection."""


def verdict_of(run: Run, workflow: str) -> Verdict:
    """The verdict of a run. Everything but a clear approval rejects the pull request."""
    result = run.result if isinstance(run.result, dict) else {}
    match run.succeeded, result.get("approved"):
        case True, True:
            return Verdict(key=run.key, approved=True)
        case True, False:
            words = f"{workflow} rejected it: {result.get('words') or 'it gave no reason'}"
        case True, _:
            words = f"{workflow} returned no verdict: expected {SHAPE}"
        case _:
            words = f"{workflow} failed: {run.error}"
    return Verdict(key=run.key, approved=False, words=words[:MAX_WORDS])
