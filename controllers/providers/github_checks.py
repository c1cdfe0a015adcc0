"""Works out which of a commit's check runs count. GitHub keeps listing those of superseded workflow runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from rmctl.controllers.providers.forge import Check, CheckState, WorkflowRun, join_run, settle_skip, worst_state
from rmctl.resources.instants import timestamp

Document = Mapping[str, Any]
PASSING_CONCLUSIONS = frozenset({"success", "neutral", "skipped"})


def current_checks(check_runs: Sequence[Document], runs: Sequence[Document]) -> list[Check]:
    """Return the jobs of each workflow's latest run per event, and the checks of other apps."""
    suites: dict[int | None, list[Document]] = {}
    for each in check_runs:
        suites.setdefault((each.get("check_suite") or {}).get("id"), []).append(each)
    jobs = {run["id"]: _parse_suite(suites.pop(_suite_of(run), ()), run) for run in runs}
    checks = []
    for history in _histories(runs):
        latest = history[-1]
        state = _outcome(latest)
        if state == "passed" and any(run["status"] != "completed" for run in history):
            state = "pending"  # an earlier run may yet fail a job that this one has skipped
        checks += _settle_skips(jobs[latest["id"]], state, [jobs[run["id"]] for run in history[:-1]])
    really_ran = {check.name for check in checks if not check.was_skipped}
    for latest in (history[-1] for history in _histories(runs) if _outcome(history[-1]) != "passed"):
        # A job is listed only once it can start, but the workflow's other runs show what is, or was, to come.
        known = {job.name for run in runs if run["workflow_id"] == latest["workflow_id"] for job in jobs[run["id"]]}
        unlisted = sorted(known - {job.name for job in jobs[latest["id"]]})
        own = _parse_run(latest)
        if not own.is_finished:
            checks += [Check(name, "pending", run=own) for name in unlisted]
        else:
            state = "pending" if own.may_add_jobs else "failed"
            checks += [settle_skip(Check(name, state, run=own), state) for name in unlisted if name not in really_ran]
    for suite in suites.values():
        others = _parse_suite(suite, None)
        checks += _settle_skips(others, worst_state(check.state for check in others), [])
    return checks


def unpassed_runs(runs: Sequence[Document]) -> list[WorkflowRun]:
    return [_parse_run(history[-1]) for history in _histories(runs) if _outcome(history[-1]) != "passed"]


def _histories(runs: Sequence[Document]) -> list[list[Document]]:
    """Group the runs by workflow and event, oldest first."""
    histories: dict[tuple[int, str], list[Document]] = {}
    for run in sorted(runs, key=lambda run: run["id"]):
        histories.setdefault((run["workflow_id"], run["event"]), []).append(run)
    return list(histories.values())


def _settle_skips(jobs: list[Check], run_state: CheckState, earlier_runs: list[list[Check]]) -> list[Check]:
    ran = [job for job in jobs if not job.was_skipped]
    skipped = [job for job in jobs if job.was_skipped]
    if run_state != "passed":
        return [*ran, *(settle_skip(job, run_state) for job in skipped)]
    # A run that skips a job, as one for a new label may, leaves the job's last real result in force.
    results: dict[str, Check] = {}
    for run in earlier_runs:
        results |= {job.name: job for job in run if not job.was_skipped}
    standing = [
        result
        for result in results.values()
        if result.state != "passed"
        and not any(job.name == result.name for job in ran)
        and any(_stands_for(job.name, result.name) for job in skipped)
    ]
    for job in skipped:
        if any(result.name == job.name for result in standing):
            continue
        if standing and job.name not in results:  # it has never run, perhaps because of that failure
            ran.append(replace(settle_skip(job, standing[0].state), run=standing[0].run))
        else:
            ran.append(_best_result(job, results, earlier_runs))
    return [*ran, *standing]


def _best_result(skip: Check, results: Mapping[str, Check], earlier_runs: list[list[Check]]) -> Check:
    """A passing skip erases neither the job's earlier success, nor that of the jobs beside an earlier skip."""
    for result in results.values():
        if result.has_succeeded and _stands_for(skip.name, result.name):
            return replace(result, name=skip.name)
    earlier = [job for run in reversed(earlier_runs) for job in run if job.was_skipped and job.name == skip.name]
    return next((job for job in (skip, *earlier) if job.is_beside_success), skip)


def _stands_for(skipped: str, name: str) -> bool:
    """A skipped matrix or reusable workflow is listed once, under its unexpanded name."""
    prefix, expression, _ = skipped.partition("${{")
    if expression:
        return name.startswith(prefix)
    return name == skipped or name.startswith((f"{skipped} (", f"{skipped} / "))


def _suite_of(run: Document) -> int | None:
    if "check_suite_id" in run:
        return int(run["check_suite_id"])
    last_segment = run["check_suite_url"].rpartition("/")[2]
    return int(last_segment) if last_segment.isdecimal() else None


def _parse_suite(check_runs: Sequence[Document], run: Document | None) -> list[Check]:
    """A rerun keeps its run's creation time, and also the event that said whether the pull request was a draft."""
    times = [run["created_at"]] if run else [each.get("started_at") for each in check_runs]
    created_at = min(map(timestamp, filter(None, times)), default=0.0)
    return join_run([_parse_check(each, run) for each in check_runs], created_at)


def _parse_check(check_run: Document, run: Document | None) -> Check:
    return Check(
        name=check_run["name"],
        state=_outcome(check_run),
        summary=(check_run.get("output") or {}).get("summary") or "",
        url=check_run.get("html_url") or "",
        job=check_run["id"],
        run=_parse_run(run) if run else None,
        was_skipped=check_run["conclusion"] == "skipped",
        is_neutral=check_run["conclusion"] == "neutral",
    )


def _parse_run(run: Document) -> WorkflowRun:
    state = run["conclusion"] or run["status"]
    return WorkflowRun(run["id"], run.get("name") or "", run.get("run_attempt", 1), run["status"] == "completed", state)


def _outcome(document: Document) -> CheckState:
    """Return the state of a check run or a workflow run."""
    if document["status"] != "completed":
        return "pending"
    return "passed" if document["conclusion"] in PASSING_CONCLUSIONS else "failed"
