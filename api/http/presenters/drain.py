"""Presenter for drains."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.api.http.presenters.base import Findings, Presenter, Sources, joined
from rmctl.api.http.presenters.report import Fact, Link, Section
from rmctl.controllers.kinds.drain.report import retry_command, should_offer_force
from rmctl.resources.commands import command
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import utc_time
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref, job_ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

JOB_ORDER = ("stuck", "migrating", "terminated", "moved", "migrated")
MOVING_REASONS = ("Migrating", "Waiting")


class DrainPresenter(Presenter[Drain]):
    kind = "drain"
    lists_conditions = False

    def detail(self) -> str:
        """Summarize progress while jobs are moving, as in `3 of 6 moved, 1 stuck, 39s left, forced`."""
        status, counts = self.resource.status, self.resource.status.counts
        if self.ready.reason not in MOVING_REASONS:
            return self.ready.message
        finishing = sum(job.status == "stuck" and job.obstacle == "RunningToCompletion" for job in status.jobs)
        waiting = {"finishing": finishing, "stuck": counts.stuck - finishing}
        parts = [f"{counts.moved} of {counts.total} moved"]
        parts += [f"{count} {state}" for state, count in waiting.items() if count]
        if status.address is not None:
            parts.append(f"waiting for {status.address.ref}")
        if status.ends_at is not None:
            remaining = status.ends_at - self.now
            parts.append(f"{format_duration(remaining)} left" if remaining > 0 else "timed out")
        return joined(*parts, "forced" if status.force else "")

    def has_subject(self) -> bool:
        return self.ready.reason not in (*MOVING_REASONS, "Cancelled")

    def facts(self) -> Iterable[Fact]:
        spec, status = self.resource.spec, self.resource.status
        forced = "; any remaining jobs are then evicted" if status.force else ""
        if status.spares_jobs:
            forced += ", except runs, protected jobs and jobs with volumes"
        yield Fact("Node", spec.node, Ref("node", spec.node))
        yield Fact("Phase", status.phase)
        yield Fact("Moved", f"{status.counts.moved} of {status.counts.total}")
        yield Fact("Stuck", str(status.counts.stuck))
        yield Fact("Started", utc_time(status.started) if status.started else "-")
        yield Fact("Ends", (utc_time(status.ends_at) if status.ends_at else "-") + forced)
        if (address := status.address) is not None:
            yield Fact("Address", f"{address.name} {address.reason}", address.ref, wide=True)
        if spec.reason:
            yield Fact("Reason", spec.reason, wide=True)

    def details(self, _tx: Tx) -> Iterable[Section]:
        """List each job with its state, reason and migration. Stuck jobs come first."""
        jobs = sorted(self.resource.status.jobs, key=lambda job: (JOB_ORDER.index(job.status), job.project, job.job_id))
        rows = tuple(
            (
                Link(job_ref(job.job_id, job.project)),
                job.status,
                job.reason,
                Link(Ref("migration", job.migration_id, job.project)) if job.migration_id else "",
            )
            for job in jobs
        )
        yield Section("jobs", "Jobs", rows)

    def explain(self, tx: Tx, _sources: Sources) -> Findings:
        return Findings(list(self.details(tx)), self._next_steps(tx))

    def _next_steps(self, tx: Tx) -> tuple[str, ...]:
        """Suggest forcing or cancelling a stuck drain. A deleted or terminating node cannot be uncordoned."""
        name, status = self.resource.spec.node, self.resource.status
        node = resources.by_name(tx, Node, name)
        if node is None and status.phase == "done":
            return ("rmctl get nodes",)
        if node is not None and node.status.terminate is not None:
            return (command("why", node.ref),)
        has_ended = status.cancelled or (status.phase == "done" and DRAINING not in ledger.blocks(tx, name))
        if has_ended and node is not None and not node.spec.cordoned:
            return (command("describe", node.ref),)
        is_incomplete = status.phase != "done" and not status.cancelled
        if is_incomplete and node is not None and node.status.is_unresponsive:
            return (command("why", node.ref), command("uncordon", name))
        if is_incomplete and status.phase in ("waiting", "partial", "failed"):
            return self._steps_when_stuck(tx, node)
        return (command("uncordon", name),) if status.is_finished else (command("get", self.resource.ref, "-w"),)

    def _steps_when_stuck(self, tx: Tx, node: Node | None) -> tuple[str, ...]:
        spec, status = self.resource.spec, self.resource.status
        uncordon = command("uncordon", spec.node)
        if status.address is not None:
            return (command("why", status.address.ref), uncordon)
        if not should_offer_force(status, node):
            return (self._remedy_for_start(), uncordon)
        force = retry_command(spec, status, "--force", "--reason", "TEXT")
        if protected := self._find_protected(tx):
            return (command("why", protected), uncordon, f"{force}   # interrupts protected jobs")
        if bundle := self._find_bundle_of_last_ready_job(tx):
            return (command("why", bundle), uncordon, f"{force}   # causes downtime")
        return (force, uncordon)

    def _find_protected(self, tx: Tx) -> Ref | None:
        """Return a stuck job that is protected, or whose move would restart one that is."""
        for entry in self.resource.status.jobs:
            job = resources.find(tx, job_ref(entry.job_id, entry.project)) if entry.status == "stuck" else None
            if job is not None and (entry.waits_for_protection or job.status.protection is not None):
                return job.ref
        return None

    def _find_bundle_of_last_ready_job(self, tx: Tx) -> Ref | None:
        for entry in self.resource.status.jobs:
            if entry.obstacle != "LastReady":
                continue
            job = resources.find(tx, job_ref(entry.job_id, entry.project))
            if isinstance(job, Job):
                return job.belongs_to
        return None

    def _remedy_for_start(self) -> str:
        """Suggest how to help a job that could not restart on any node."""
        status = self.resource.status
        if any(job.obstacle == "NoSecret" for job in status.jobs):
            return "rmctl secret set NAME KEY"
        blocked = next(job for job in status.jobs if job.start_problem)
        return command("why", job_ref(blocked.job_id, blocked.project))
