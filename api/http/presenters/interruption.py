"""Presenter for interruptions."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.api.http.presenters.base import Findings, Presenter, Sources, joined
from rmctl.api.http.presenters.drain import DrainPresenter
from rmctl.api.http.presenters.report import Fact, Link, Section
from rmctl.resources.commands import command
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import utc_time
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.names import Ref, job_ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


class InterruptionPresenter(Presenter[Interruption]):
    kind = "interruption"

    def detail(self) -> str:
        """Summarize the notice, as in `spot-interruption, 1m09s until the deadline`."""
        status = self.resource.status
        deadline, lapses_at = status.deadline, status.lapses_at
        if status.outcome:
            return joined(status.kind, self.ready.message)
        if deadline is not None and deadline > self.now:
            return f"{status.kind}, {format_duration(deadline - self.now)} until the deadline"
        lapse = f"expires in {format_duration(lapses_at - self.now)}" if lapses_at and lapses_at > self.now else ""
        return joined(status.kind, "no deadline" if deadline is None else "deadline passed", lapse)

    def has_subject(self) -> bool:
        return True

    def facts(self) -> Iterable[Fact]:
        spec, status = self.resource.spec, self.resource.status
        deadline, drain = status.deadline or spec.deadline, status.drain
        yield Fact("Node", spec.node, Ref("node", spec.node))
        yield Fact("Notice", f"{status.kind}, from {spec.source}")
        yield Fact("Received", utc_time(status.noticed_at) if status.noticed_at else "-")
        yield Fact("Deadline", utc_time(deadline) if deadline else "none")
        yield Fact("Drain", f"{drain.name}, {drain.phase}", Ref("drain", drain.name)) if drain else Fact("Drain", "-")
        yield Fact("Expires", utc_time(status.lapses_at) if status.lapses_at else "-")
        if spec.reason:
            yield Fact("Reason", spec.reason, wide=True)

    def explain(self, tx: Tx, _sources: Sources) -> Findings:
        node, status = self.resource.spec.node, self.resource.status
        drain = resources.by_name(tx, Drain, node)
        drains = (cause_row(DrainPresenter(drain, tx.now)),) if drain else ()
        sections = [
            Section("drain", "Drain", drains),
            Section("moved-jobs", "Moved before the deadline", tuple(Link(job_ref(job)) for job in status.moved_jobs)),
            Section("lost-jobs", "Not moved in time", tuple(Link(job_ref(job)) for job in status.lost_jobs)),
        ]
        if not resources.contains(tx, Ref("node", node)):
            return Findings(sections, ("rmctl get nodes",))
        step = command("why", f"node/{node}") if status.outcome else command("get", f"drain/{node}", "-w")
        return Findings(sections, (step,))


def cause_row(cause: DrainPresenter | InterruptionPresenter) -> tuple[str, ...]:
    """Return a row with the name, progress and stated reason of a drain or interruption."""
    return (Link(cause.resource.ref), cause.summary().detail, cause.resource.spec.reason)
