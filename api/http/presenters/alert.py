"""Presenter for alerts."""

from __future__ import annotations

from rmctl.api.http.presenters.base import Findings, Presenter, Sources
from rmctl.api.http.presenters.report import Link, Row, Section
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.alert import Alert
from rmctl.resources.names import Ref, job_ref, stored_name
from rmctl.store.db.transaction import Tx


class AlertPresenter(Presenter[Alert]):
    kind = "alert"

    def has_subject(self) -> bool:
        return self.ready.reason == "Watching"

    def explain(self, _tx: Tx, _sources: Sources) -> Findings:
        """List the problems that the alert is tracking, along with the time at which each notification is due."""
        status = self.resource.status
        rows: list[Row] = [
            (_link(problem.resource), problem.reason, self._due(problem.due_at)) for problem in status.problems
        ]
        more = [f"and {status.open - len(rows)} more"] if status.open > len(rows) else []
        steps = ("rmctl get resources --problems",) if rows else ()
        return Findings([Section("problems", "Problems", (*rows, *more))], steps)

    def _due(self, at: float) -> str:
        interval = format_duration(int(abs(at - self.now)))
        return f"due in {interval}" if at > self.now else f"due {interval} ago"


def _link(stored: str) -> Link:
    """Link to a resource that the status stores as `KIND/NAME` or `PROJECT: KIND/NAME`."""
    project, _, ref = stored.rpartition(": ")
    kind, _, name = ref.partition("/")
    return Link(job_ref(name, project) if kind == "job" else Ref(kind, stored_name(kind, name), project), stored)
