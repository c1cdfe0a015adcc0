"""Words the verdict of real traffic on a rollout, for its halt and for the CLI, which does not load the models."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

SAMPLE_NOTE = " (a sample: at most a minute of the rollout)"


def describe_traffic(verdict: Mapping[str, Any]) -> str | None:
    """Describe a `TrafficVerdict` in its JSON form. Returns None if nothing was judged, and nothing was counted."""
    requests, old_requests = verdict.get("requests", 0), verdict.get("oldRequests", 0)
    new = f"the new version {describe_failures(requests, verdict.get('errors', 0), verdict.get('unanswered', 0))}"
    if refused := verdict.get("refused"):
        new = f"the new version answered {refused} of {requests} requests with 4xx"
    both = f"{new}, and the old one {verdict.get('oldErrors', 0)} of {old_requests}"
    node = verdict.get("node")
    match verdict.get("outcome"):
        case "Passed" | "Worse" | "Overruled":
            return both
        case "Inconclusive" | "SlowBefore":
            return f"not judged, because chance, long polls or a single client may explain the failures: {both}"
        case "TooFewRequests":
            return f"not judged, because of too little traffic: {both if requests else 'no request was counted'}"
        case "SharedErrors":
            return f"not judged, because the old version was failing too: {new}"
        case "NotRestarted":
            return "not judged, because the same instances served both versions"
        case "OldAgent":
            return f"not judged, because the agent on edge node {node} is too old to tell versions apart"
        case "SilentEdge" if node:
            return f"not judged, because edge node {node} has not reported its requests"
        case "SilentEdge":
            return "not judged, because no edge node is serving"
        case _:
            return new if requests else None


def describe_missing_verdict(verdict: Mapping[str, Any]) -> str | None:
    """Like `describe_traffic`, but only for a watch that has ended without a verdict."""
    return (
        None if verdict.get("outcome") in ("Passed", "Worse", "Overruled", "Unwatched") else describe_traffic(verdict)
    )


def describe_failures(requests: int, errors: int, unanswered: int) -> str:
    total = f"{requests} request" if requests == 1 else f"{requests} requests"
    if errors and unanswered:
        return f"failed {errors + unanswered} of {total} ({errors} with 5xx or cut off, {unanswered} unanswered in 5s)"
    if unanswered:
        return f"left {unanswered} of {total} unanswered for 5s"
    return f"answered {errors} of {total} with 5xx or cut off" if errors else f"failed 0 of {total}"


def quotes_counts(verdict: Mapping[str, Any]) -> bool:
    return bool(verdict.get("requests")) and verdict.get("outcome") not in ("NotRestarted", "OldAgent", "SilentEdge")
