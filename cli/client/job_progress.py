"""Turns the states that a deploy's jobs pass through into one line per job."""

from __future__ import annotations

import time
from dataclasses import dataclass

from rmctl.cli.output.progress import LineProgress, Progress
from rmctl.cli.views.deploy_lines import describe_crash, describe_result, describe_step, last_exit
from rmctl.cli.views.summary import ScopeMessage
from rmctl.cli.views.wire import Document, is_status_stale, namespace, project_and_name, ready, spec, status, title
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

    def list_jobs(self, owner: Document) -> list[Document]:
        """Return the latest state of the jobs of a bundle or node service, or of the job itself."""
        return [self._rows[key].job for key in sorted(self._rows) if _belongs_to(self._rows[key].job, owner)]

    def add(self, job: Document) -> _Row:
        """Note a job's state, without printing anything."""
        instance = status(job).get("instanceId") if status(job).get("readyAt") else None
        row = self._rows.setdefault(project_and_name(job), _Row(job, instance, last_exit(job).get("at")))
        row.job = job
        return row

    def remove(self, job: Document) -> None:
        self._rows.pop(project_and_name(job), None)
        self.progress.clear(title(job))

    def observe(self, job: Document) -> None:
        row, state = self.add(job), ready(job)
        if is_status_stale(job) or spec(job).get("schedule"):
            return
        if last_exit(job).get("at") != row.earlier_exit:
            self.report_crash(job)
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

    def report_crash(self, job: Document) -> None:
        row = self._rows[project_and_name(job)]
        if not row.has_crashed and (crash := describe_crash(job)):
            row.has_crashed = True
            self._print(row, crash, last_exit(job).get("node"), is_failure=True)

    def report_if_missing(self, job: Document, *, was_started: bool) -> None:
        """Print the line of a job that was never seen changing."""
        row = self._rows[project_and_name(job)]
        if not row.is_reported and ready(job).status == "True":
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
        job, jobs = row.job, [each.job for each in self._rows.values()]
        name = title(job).ljust(max(len(title(each)) for each in jobs))
        node = node or status(job).get("node") or last_exit(job).get("node") or "-"
        node = node.ljust(max(len(status(each).get("node") or "") for each in jobs))
        row.is_reported = True
        self.progress.print_result(f"{name}  {node}", self._scope(result, namespace(job)), is_failure=is_failure)


def _belongs_to(job: Document, owner: Document) -> bool:
    kind = "node-service" if spec(job).get("nodeService") else "bundle"
    names = (title(job), f"{kind}/{spec(job).get('bundle')}")
    return title(owner) in names and namespace(owner) in ("", namespace(job))
