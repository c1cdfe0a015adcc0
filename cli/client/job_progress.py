"""Turns the states that a deploy's jobs pass through into one line per job."""

from __future__ import annotations

import time
from dataclasses import dataclass

from rmctl.cli.output.progress import LineProgress, Progress
from rmctl.cli.views.deploy_lines import describe_crash, describe_result, describe_step, last_exit
from rmctl.cli.views.summary import ScopeMessage
from rmctl.cli.views.wire import (
    Document,
    condition,
    is_status_stale,
    namespace,
    project_and_name,
    ready,
    spec,
    status,
    title,
)
from rmctl.resources.durations import format_duration


@dataclass
class _Row:
    job: Document
    """The job's latest state."""
    instance: str | None
    """The instance that was ready when the job was first seen, or last reported."""
    earlier_exit: object
    """The time of the last exit before the deploy."""
    since: float | None = None
    """When the job began to change, on the monotonic clock."""
    is_reported: bool = False
    has_crashed: bool = False


class JobProgress:
    """Prints a job's line when it becomes ready, or first crashes. Only a live view shows the steps before that."""

    def __init__(self, scope: ScopeMessage) -> None:
        self.progress: Progress = LineProgress()
        self._scope = scope
        self._rows: dict[tuple[str, str], _Row] = {}
        self._names: dict[tuple[str, str], set[tuple[str, str]]] = {}
        """The keys of the rows by project and owner. Each job is also listed under its own title."""
        self._name_width = self._node_width = 0

    def list_jobs(self, owner: Document) -> list[Document]:
        """Return the latest state of the jobs of a bundle or node service, or of the job itself."""
        keys = self._names.get((namespace(owner), title(owner)), ())
        return [self._rows[key].job for key in sorted(keys) if key in self._rows]

    def add(self, job: Document) -> _Row:
        """Note a job's state, without printing anything."""
        was_ready = status(job).get("phase") == "running" and status(job).get("readyAt")  # it lingers during a restart
        instance = status(job).get("instanceId") if was_ready else None
        row = self._rows.setdefault(project_and_name(job), _Row(job, instance, last_exit(job).get("at")))
        row.job = job
        for owner in (_owner_of(job), (namespace(job), title(job))):
            self._names.setdefault(owner, set()).add(project_and_name(job))
        self._name_width = max(self._name_width, len(title(job)))
        self._node_width = max(self._node_width, len(status(job).get("node") or ""))
        return row

    def remove(self, job: Document) -> None:
        self._rows.pop(project_and_name(job), None)
        self.progress.clear(title(job))

    def observe(self, job: Document) -> None:
        row, state = self.add(job), ready(job)
        if is_status_stale(job) or spec(job).get("schedule"):
            return
        if last_exit(job).get("at") != row.earlier_exit:
            self._report_crash(job)
        if state.status != "True":
            if row.since is None and not (state.meaning.awaits_turn or state.meaning.holds_back):
                row.since = time.monotonic()
            self._show(job, describe_step(job))
        elif row.since is not None or status(job).get("instanceId") not in (None, row.instance):
            self._report_change(row)
        elif spec(job).get("heldGeneration"):
            self._show(job, "waiting for its turn")
        else:
            self.progress.clear(title(job))

    def has_crashed(self, job: Document) -> bool:
        return self._rows[project_and_name(job)].has_crashed

    def _report_crash(self, job: Document) -> None:
        row = self._rows[project_and_name(job)]
        if not row.has_crashed and (crash := describe_crash(job)):
            row.has_crashed = True
            self._print(row, crash, last_exit(job).get("node"), is_failure=True)

    def report_failure(self, job: Document) -> None:
        """Print the line of the job that has held up the deploy, unless its crash has been reported."""
        row, deferred = self._rows[project_and_name(job)], status(job).get("deferred")
        if status(job).get("consecutiveFailures") and not deferred:
            self._report_crash(job)
        if not row.has_crashed and ready(job).status != "True" and not spec(job).get("heldGeneration"):
            self._print(row, "not updated" if deferred else ready(job).message or "not ready", is_failure=True)

    def report_if_missing(self, job: Document, *, was_started: bool) -> None:
        """Print the line of a job that was never seen changing."""
        row = self._rows[project_and_name(job)]
        # An undo after a fallback restarts nothing, so the bundle can be ready before the job's status has caught up.
        is_unaffected = status(job).get("phase") == "running" and condition(job, "Ready").get("status") == "True"
        if not row.is_reported and (ready(job).status == "True" or (is_status_stale(job) and is_unaffected)):
            self._print(row, describe_result(job, 0.0 if was_started else None))

    def _report_change(self, row: _Row) -> None:
        seconds, instance = (
            0.0 if row.since is None else time.monotonic() - row.since,
            status(row.job).get("instanceId"),
        )
        if instance is None or instance != row.instance:
            self._print(row, describe_result(row.job, seconds))
        elif not row.is_reported and not spec(row.job).get("heldGeneration"):
            self._print(row, f"ready after {format_duration(seconds)}, without a restart")
        self.progress.clear(title(row.job))
        row.instance, row.since = instance, None

    def _show(self, job: Document, step: str) -> None:
        self.progress.show_step(title(job), f"{status(job).get('node') or '-'}  {self._scope(step, namespace(job))}")

    def _print(self, row: _Row, result: str, node: str | None = None, *, is_failure: bool = False) -> None:
        job, row.is_reported = row.job, True
        node = node or status(job).get("node") or last_exit(job).get("node") or "-"
        columns = f"{title(job):{self._name_width}}  {node:{self._node_width}}"
        self.progress.print_result(columns, self._scope(result, namespace(job)), is_failure=is_failure)


def _owner_of(job: Document) -> tuple[str, str]:
    name = spec(job).get("bundle")
    return ("", f"node-service/{name}") if spec(job).get("nodeService") else (namespace(job), f"bundle/{name}")
