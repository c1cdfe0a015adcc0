"""Presenter for migrations."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rmctl.api.http.presenters import moves
from rmctl.api.http.presenters.base import Findings, Presenter, Sources, Tiers, joined
from rmctl.api.http.presenters.job import JobPresenter, exit_cells, last_output, launch_sections
from rmctl.api.http.presenters.report import Fact, Section
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import utc_time
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import Migration
from rmctl.resources.names import Ref, job_ref
from rmctl.store import nodes, resources
from rmctl.store.db.transaction import Tx


class MigrationPresenter(Presenter[Migration]):
    kind = "migration"
    lists_conditions = False

    def where(self, _tiers: Tiers) -> str:
        return self._target or ""

    def detail(self) -> str:
        spec, status = self.resource.spec, self.resource.status
        if status.outcome == "done":
            return f"{spec.job}, from {status.source_node} in {self._duration}"
        if status.outcome:
            return f"{spec.job}, {status.outcome}: {status.reason}"
        state = joined(
            spec.job, status.strategy or spec.strategy, "can be aborted" if self.true_condition("Abortable") else ""
        )
        return joined(state, status.reason, separator=": ")

    def predicate(self) -> str:
        """Name the job and both nodes, which the Ready message omits in some phases."""
        job, status = self.resource.spec.job, self.resource.status
        source, target = status.source_node, status.target_node
        route = (f" from {source}" if source else "") + (f" to {target}" if target else "")
        reason = (status.reason or "no reason was recorded").rstrip(".")
        match status.outcome:
            case "done":
                return f"moved {job}{route} in {self._duration}."
            case "aborted":
                stayed = f", which stayed on {source}" if source and not status.source_ended else ""
                return f"did not move {job}{stayed}: {reason}."
            case "lost":
                return f"did not move {job}, which was rescheduled: {reason}."
            case None:
                return f"is moving {job}{route}: it {self.ready.message.rstrip('.') or 'has not started yet'}."

    def facts(self) -> Iterable[Fact]:
        spec, status = self.resource.spec, self.resource.status
        yield Fact("Job", spec.job, job_ref(spec.job, self.resource.project))
        yield Fact("Strategy", status.strategy or spec.strategy or "job default")
        for label, node, key in (
            ("From", status.source_node, status.source_key),
            ("To", self._target, status.target_key),
        ):
            yield Fact(label, joined(node, key and f"instance {key}"), Ref("node", node)) if node else Fact(label, "-")
        if spec.reason:
            yield Fact("Reason", spec.reason, wide=True)

    def details(self, _tx: Tx) -> Iterable[Section]:
        phases = self.resource.status.phases
        rows = tuple((phase.name, utc_time(phase.started_at), *moves.timing(phase, self.now)) for phase in phases)
        yield Section("phases", "Phases", rows)

    def explain(self, tx: Tx, _sources: Sources) -> Findings:
        migration = self.resource
        job = resources.find(tx, job_ref(migration.spec.job, migration.project))
        sections = self._job_sections(tx, job) if isinstance(job, Job) else moves.sections(tx, migration)
        return Findings(list(sections), moves.next_steps(tx, migration, job if isinstance(job, Job) else None))

    def _job_sections(self, tx: Tx, job: Job) -> Iterator[Section]:
        status = self.resource.status
        yield Section("job", "Job", (JobPresenter(job, tx.now).status_row(),))
        yield from moves.sections(tx, self.resource)
        if not status.is_finished:
            yield from launch_sections(tx, job)
        instances = nodes.list_instances(tx, uid=job.uid) if status.outcome in ("aborted", "lost") else ()
        if failed := next((new for new in instances if new.key == status.target_key and not new.alive), None):
            yield Section("new-instance", "New instance", (exit_cells(failed),))
            yield last_output(tx, job, failed.attempt)

    @property
    def _target(self) -> str | None:
        return self.resource.status.target_node or self.resource.spec.target_node_id

    @property
    def _duration(self) -> str:
        phases = self.resource.status.phases
        return format_duration(phases[-1].started_at - phases[0].started_at if phases else 0.0)
