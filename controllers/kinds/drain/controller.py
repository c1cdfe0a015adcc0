"""Drain: moves the jobs of a node elsewhere, names those that cannot move, and ends at the latest at its timeout."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from rmctl.controllers.disruption import Urgency
from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.drain import jobs, report
from rmctl.controllers.kinds.drain.jobs import JobSeen
from rmctl.controllers.kinds.drain.obstacles import Obstacle, Terms, find_obstacles
from rmctl.controllers.kinds.drain.places import Place, find_places
from rmctl.controllers.kinds.drain.view import DrainView, keeps_machine, observe
from rmctl.controllers.runtime.decision import Apply, Decision, Facts
from rmctl.controllers.runtime.watches import Hooks
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.drain import DRAIN_ENDS, Drain, DrainCounts, DrainedJob, DrainPhase, DrainStatus
from rmctl.resources.names import Ref

CHECK_SECONDS = 2.0
"""How often a drain looks for places, and for jobs that have left without a migration."""
TERMINATING_SECONDS = 600.0
"""How long the phase `terminating` may take."""


class DrainController:
    """Creates a migration for every job of the node; the passes of these jobs carry them out.

    It terminates nothing itself: the pass of the node does, once this drain is in the phase `terminating`.
    """

    kind = "drain"
    hooks = Hooks(spec=drains.sync_block)

    def observe(self, resource: Drain, reader: FleetReader) -> DrainView:
        return observe(resource, reader)

    def decide(self, resource: Drain, view: DrainView, facts: Facts) -> Decision:
        now = whole_milliseconds(facts.now)
        if resource.deleting:
            return Decision()
        if resource.spec.cancel is not None:
            return _cancelled(resource, view)
        status = _with_limits(resource, now)
        watch = _Watch(resource, view, status, now)
        entries, migrations = _entries(watch)
        seen = _seen(watch, entries)
        phase = next_phase(status.phase, seen)
        status = report.with_phase(status.model_copy(update={"jobs": entries}), phase, view, now)
        status = report.with_conditions(resource, status, view)
        moves_on = any(one.status == "migrating" for one in entries)
        over = phase in DRAIN_ENDS and not (phase == "partial" and moves_on)
        return Decision(
            status,
            children=() if phase in DRAIN_ENDS else migrations,
            events=report.events(resource, status),
            wake=_wake(resource, view, status),
            requeue_after=None if over else CHECK_SECONDS,
        )


@dataclass(frozen=True)
class _Watch:
    drain: Drain
    view: DrainView
    status: DrainStatus
    now: float

    @property
    def late(self) -> bool:
        return self.status.ends_at is not None and self.now >= self.status.ends_at

    @property
    def ends_jobs(self) -> bool:
        return self.late and self.status.force and self.status.phase not in DRAIN_ENDS

    @property
    def terms(self) -> Terms:
        urgency = Urgency.FORCED if self.status.force else Urgency.NORMAL  # beyond that, only `Busy` is waived
        timeout_seconds = self.status.timeout_ms / 1000
        return Terms(self.drain.spec, urgency, timeout_seconds, self.view.node, self.view.pool, self.now, self.late)


def _cancelled(drain: Drain, view: DrainView) -> Decision:
    update = {"cancelled": True, "phase": "partial" if drain.status.phase not in DRAIN_ENDS else drain.status.phase}
    status = drain.status.model_copy(update={**update, "jobs": (), "counts": DrainCounts()})
    status = report.with_conditions(drain, status, view)
    return Decision(status, events=() if drain.status.cancelled else report.events(drain, status))


def _with_limits(drain: Drain, now: float) -> DrainStatus:
    """The status to go on from: a drain keeps its start, and its end is never moved back."""
    spec, status = drain.spec, drain.status
    if status.over and drain.generation > status.observed_generation:
        status = DrainStatus(started=now, conditions=status.conditions)
    started = drain.created_at if status.started is None else status.started
    force = spec.force or status.force
    ends_at = started + spec.timeout_ms / 1000
    if status.ends_at is not None:
        changed = drain.generation > status.observed_generation
        ends_at = min(status.ends_at, ends_at) if changed else status.ends_at
    return status.model_copy(
        update={
            "node_id": spec.node,
            "started": started,
            "ends_at": ends_at,
            "timeout_ms": max(round((ends_at - started) * 1000), 0),
            "force": force,
            "cancelled": False,
        }
    )


def _entries(watch: _Watch) -> tuple[tuple[DrainedJob, ...], tuple[Apply, ...]]:
    """The state of each job, and the migrations to create."""
    node = watch.drain.spec.node
    known = {(one.project, one.job_id): one for one in watch.status.jobs}
    obstacles = find_obstacles(watch.view.jobs, watch.terms)
    movable = (seen for seen in watch.view.jobs if seen.needs_place(node) and seen.ref not in obstacles)
    waiting = sorted(movable, key=lambda seen: seen.under_way is None)
    places: Mapping[Ref, Place] = {}
    if any(seen.under_way is None for seen in waiting) and watch.status.phase not in DRAIN_ENDS:
        reasons = {
            seen.ref: Place(None, entry.reason, entry.would_fit)
            for seen in waiting
            if (entry := known.get((seen.ref.project, jobs.name_of(seen))))
        }
        places = find_places([one.job for one in waiting if one.job], watch.view.plans, (node,), watch.now, reasons)
    entries: list[DrainedJob] = []
    migrations: list[Apply] = []
    for seen in watch.view.jobs:
        if not seen.here:
            entries.append(jobs.left_job(seen, node, known.get((seen.ref.project, jobs.name_of(seen)))))
            continue
        found = _staying_job(watch, seen, places.get(seen.ref), obstacles.get(seen.ref))
        if isinstance(found, Apply):
            migrations.append(found)
            found = jobs.entry(seen, "migrating", "waits for its turn", found.ref.name)
        entries.append(found)
    return tuple(entries), tuple(migrations)


def _staying_job(watch: _Watch, seen: JobSeen, place: Place | None, obstacle: Obstacle | None) -> DrainedJob | Apply:
    """The entry of a job that is on the node, or the migration that it needs."""
    node, job, move = watch.drain.spec.node, seen.job, seen.under_way
    if job is None or job.deleting:
        return jobs.entry(seen, "stuck", f"is being deleted, and stops on {node}")
    if watch.ends_jobs and not (move is not None and jobs.is_past_returning(move)):
        return jobs.evicted_job(seen)
    if move is not None and seen.arrives_at(node):
        return jobs.entry(seen, "stuck", f"arrives from {move.status.source_node}, and then moves on", move.name)
    if obstacle is not None:
        return jobs.stuck_job(seen, obstacle.reason, obstacle.predicate)
    no_fit = (
        None
        if place is None or place.node is not None
        else jobs.stuck_job(seen, "NoFit", place.reason, place.would_fit)
    )
    if move is not None:
        return no_fit or jobs.moving_job(seen, move)
    if job.status.node != node and not seen.restarts_itself:
        return jobs.entry(seen, "migrating", f"its old instance on {node} still stops")
    if not job.spec.active:
        return jobs.entry(seen, "terminated", "was stopped with `rmctl stop`, and is not started elsewhere")
    if job.status.phase == "backoff":
        return jobs.entry(seen, "migrating", "has ended, and starts elsewhere")
    if seen.restarts_itself:
        return jobs.restarting_job(seen, job)
    if watch.status.phase in DRAIN_ENDS:
        return jobs.entry(seen, "stuck", "was still there when the time was up")
    failure = jobs.failed_move(watch.drain, seen, watch.now)
    return jobs.entry(seen, "stuck", failure) if failure else no_fit or jobs.migration_for(watch.drain, seen)


class Seen(NamedTuple):
    """The state of a node that is drained."""

    occupied: bool = True
    """Jobs are left on it, or anything at all if its machine is to be terminated."""
    moving: bool = False
    """A job is on its way, or ends."""
    late: bool = False
    """The time of the drain is up."""
    forced: bool = False
    kept: bool = False
    """The machine is not terminated in the end."""
    ordered: bool = False
    """The termination of the machine was ordered."""
    refused: bool = False
    """The provider has refused the termination for good."""
    overdue: bool = False
    """The phase `terminating` takes too long."""


def next_phase(phase: DrainPhase, seen: Seen) -> DrainPhase:
    """The phase that follows now; the same one if there is nothing to do but to wait.

    Every phase has an end, whatever the moves of the drain's jobs do.
    """
    if phase in DRAIN_ENDS:
        return phase
    if phase == "terminating":
        return _while_terminating(seen)
    if not seen.occupied:
        return "done" if seen.kept else "terminating"
    if seen.late:
        return "terminating" if seen.forced else "partial"
    return "migrating" if seen.moving else "waiting"


def _while_terminating(seen: Seen) -> DrainPhase:
    if seen.refused:
        return "failed"
    if seen.ordered or (seen.kept and not seen.occupied):
        return "done"
    if seen.overdue:
        return "failed"
    if seen.occupied and not (seen.late and seen.forced):
        return "migrating"
    return "terminating"


def _seen(watch: _Watch, entries: tuple[DrainedJob, ...]) -> Seen:
    view, status = watch.view, watch.status
    node = view.node
    kept = keeps_machine(watch.drain, node)
    occupied = any(seen.here for seen in view.jobs)
    since = status.terminating_since
    leaving = [one for one, seen in zip(entries, view.jobs, strict=True) if seen.here and one.status != "stuck"]
    return Seen(
        occupied=occupied or (not kept and bool(view.reservations)),
        moving=bool(leaving),
        late=watch.late,
        forced=status.force,
        kept=kept,
        ordered=node is not None and node.status.terminate is not None,
        refused=bool(view.refusal),
        overdue=since is not None and watch.now >= since + TERMINATING_SECONDS,
    )


def _wake(drain: Drain, view: DrainView, status: DrainStatus) -> tuple[Ref, ...]:
    """The node, which terminates the machine, the jobs that end without a migration, and the node's reservations."""
    ending = {(one.project, one.job_id) for one in status.jobs if one.status == "terminated" or not one.migration_id}
    found = [seen.ref for seen in view.jobs if seen.here and (seen.ref.project, jobs.name_of(seen)) in ending]
    changed = status.phase != drain.status.phase or drain.status.started is None
    node = (Ref("node", drain.spec.node),) if changed or status.phase == "terminating" else ()
    return (*node, *found, *(reservation.ref for reservation in view.reservations if changed))
