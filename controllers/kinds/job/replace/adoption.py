"""Adopts an instance that was started after the server's backup, if it runs what the job would start now.

The evidence is the stamp of its start command. Its generation is none, because a job can run two specs under one.
Until the server is resumed, a job whose survivor differs starts and stops nothing, so that its spec can be reapplied.
After that, a service that runs another spec is adopted as outdated, so that an ordinary update replaces it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rmctl.controllers.fleet import restore_strays, survivors
from rmctl.controllers.fleet.changes import Release, Reserve
from rmctl.controllers.kinds.job.core import kept_spec, ready_lists
from rmctl.controllers.kinds.job.core.conversions import (
    allocation_for,
    placement_request,
    reservation_of,
    with_placement,
)
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running, parse_id, start_of
from rmctl.controllers.kinds.job.core.restart_policy import NO_EXCLUSION, with_new_run
from rmctl.controllers.kinds.job.core.transitions import to_pending_without_backoff, to_starting
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.moves import record as move_record
from rmctl.controllers.kinds.job.replace import cron
from rmctl.controllers.kinds.job.start import running
from rmctl.controllers.kinds.job.start.command import build_start, stamp_of
from rmctl.controllers.scheduling.schedule import Ask, NoFit, schedule
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.controllers.workloads.rollout.inputs import is_survivor_version
from rmctl.placement import Placed
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.references import format_peers
from rmctl.resources.kinds.job_fields.survivor import StartStamp, Survivor, SurvivorObstacle
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import CANCELLED, Effect, EffectRecord
from rmctl.resources.records.effect_kinds import START_JOB
from rmctl.resources.records.event import Event
from rmctl.resources.resource import ManagedResource
from rmctl.resources.values import changed
from rmctl.store import effects
from rmctl.store.db.transaction import Tx

SETTLE_SECONDS = 10.0
"""How long an obstacle may last on a resumed server. A rollout, or another job's adoption, may remove it."""
RECHECK_SECONDS = 2.0
UNKNOWN_FINGERPRINT = "unknown"


@dataclass(frozen=True)
class RecordStart:
    """Record the start command that the lost database has sent."""

    start: Effect
    at: float

    def apply(self, tx: Tx, job: ManagedResource[Any, Any]) -> None:
        effects.record_applied(tx, job, self.start, self.at)


@dataclass(frozen=True)
class DiscardStart:
    """Withdraw a start command. One that was never sent leaves no record, so its instance ID can be used again."""

    key: str

    def apply(self, tx: Tx, job: ManagedResource[Any, Any]) -> None:
        effects.withdraw(tx, job.uid, self.key)
        if (record := effects.find(tx, job.uid, self.key)) is not None and not record.attempts:
            effects.forget(tx, record)


def decide(builder: DecisionBuilder, survivor: Survivor) -> DecisionBuilder:
    """Adopt the survivor, wait, or leave it to be stopped. This replaces a reconcile's other steps."""
    row = builder.view.instance(survivor.instance)
    if row is None or _is_obsolete(builder, row):
        return _reject(builder, survivor)
    kept = builder.view.kept
    builder = builder.with_status(kept_generation=None if kept is None else kept.generation)
    candidate = builder
    if kept is not None and not is_survivor_version(builder.job, builder.job.spec):
        candidate = kept_spec.effective(builder)
    obstacle = _find_obstacle(candidate, row, survivor.stamp)
    if obstacle is None and (placed := _place(candidate, row, survivor.stamp)) is not None:
        return _adopt(candidate, row, survivor.stamp, placed)
    if _may_update(builder, survivor, obstacle) and (placed := _place(builder, row, survivor.stamp)) is not None:
        adopted = _adopt(builder, row, survivor.stamp, placed).adding(changes=(kept_spec.ForgetKeptSpec(),))
        return adopted.with_status(run_fingerprint=UNKNOWN_FINGERPRINT, kept_generation=None)
    return _wait(builder, row, survivor, obstacle or "NoFit")


def _is_obsolete(builder: DecisionBuilder, row: Instance) -> bool:
    """Return True if the survivor is ending, the job is over, or another instance has a better claim."""
    job = builder.job
    view = builder.view
    if row.state not in survivors.ADOPTABLE_STATES or view.node(row.node).lost:
        return True
    if job.deleting or job.status.cancellation is not None or job.spec.is_over(builder.now):
        return True
    sent = (each.request["instance"] for each in view.effects.values() if each.kind == START_JOB and _was_sent(each))
    if any(parse_id(instance) > parse_id(row.id) for instance in sent):
        return True
    return any(view.node(other.node).connected for other in _list_recorded(builder))


def _was_sent(start: EffectRecord) -> bool:
    """A deferred start's retry may be in flight. Only an exclusive one is deferred again while a survivor runs."""
    if start.code == CANCELLED:  # it was withdrawn, and its node was found not to have it
        return False
    is_deferred = start.state == "pending" and start.error is not None and restore_strays.is_exclusive(start)
    return start.attempts > 0 and not is_deferred


def _list_recorded(builder: DecisionBuilder) -> list[Instance]:
    """Return the allocated instances that were running at their last report, which may be the backup's."""
    rows = (state.row for state in builder.states.values() if isinstance(state, Running))
    return [row for row in rows if row.state in survivors.ADOPTABLE_STATES]


def _find_obstacle(builder: DecisionBuilder, row: Instance, stamp: StartStamp) -> SurvivorObstacle | None:
    spec = builder.job.spec
    expected = stamp_of(builder, stamp.devices, builder.status)
    if not spec.active:
        return "Stopped"
    if stamp.version != expected.version or spec.is_cron != (stamp.run_time is not None):
        is_older = builder.outdated and parse_id(row.id).generation == builder.status.run_generation
        return "OlderSpec" if is_older else "NewerSpec"
    if stamp.copies != expected.copies:
        return "Volumes"
    if stamp.peers != expected.peers:
        return "Addresses"
    if _may_be_handing_over(builder):
        return "Handover"
    return None


def _may_update(builder: DecisionBuilder, survivor: Survivor, obstacle: SurvivorObstacle | None) -> bool:
    """Return True if the survivor's time is up, but it can keep serving until its turn in an update."""
    spec = builder.job.spec
    stamp = survivor.stamp
    if obstacle not in ("NewerSpec", "OlderSpec") or survivor.stops_at is None or builder.now < survivor.stops_at:
        return False
    if not is_service(spec) or stamp.run_time is not None or _may_be_handing_over(builder):
        return False
    return stamp.copies == stamp_of(builder, stamp.devices, builder.status).copies


def _may_be_handing_over(builder: DecisionBuilder) -> bool:
    return builder.job.spec.migration_strategy == "handover" and bool(_list_recorded(builder))


def _place(builder: DecisionBuilder, row: Instance, stamp: StartStamp) -> Placed | None:
    """The survivor is already running, so neither a cordon nor the pool's queue holds it back."""
    view = builder.view
    if view.pool is None or builder.facts.conflicts:
        return None
    status = updated(builder.status, refusals=(), ever_ran=True, **NO_EXCLUSION)
    with view.fleet.without([allocation.id for allocation in view.allocations]) as fleet:
        request = placement_request(builder.job, status, view, fleet, builder.facts.excluded, now=builder.now)
        if request.pin not in (None, row.node):
            return None
        ask = Ask(changed(request, pin=row.node, resumes=True, avoids_cut=False), builder.job.uid)
        result = schedule([ask], fleet, view.provisioner(view.pool))
    if isinstance(result, NoFit) or len(result.placed.devices) != len(stamp.devices):
        return None
    pairs = zip(result.placed.devices, stamp.devices, strict=True)
    in_use = tuple(device._replace(id=name) for device, name in pairs)  # the ledger checks that these are free
    return result.placed._replace(devices=in_use)


def _adopt(builder: DecisionBuilder, row: Instance, stamp: StartStamp, placed: Placed) -> DecisionBuilder:
    spec = builder.job.spec
    if (spec.restarted_at or 0) > (stamp.restarted_at or 0):  # that restart is still due
        spec = updated(spec, restarted_at=stamp.restarted_at)
    if stamp.run_time is not None:
        builder = cron.adopt_run(builder, stamp.run_time)
    builder = gate.adopt(_vacate(builder), parse_id(row.id))
    builder = changed(builder, status=to_pending_without_backoff(with_new_run(builder.job, builder.status)))
    allocation = allocation_for(builder, placed, row.id)
    builder = with_placement(builder.without_instance(), allocation, placed.tier, reservation_of(placed)).with_status(
        survivor=None,
        run_fingerprint=run_fingerprint(spec),
        restarted_at=spec.restarted_at,
        peers=format_peers(spec.peers),
        dependencies_met=True,
        disruption=None,
    )
    builder = builder.adding(
        changes=(RecordStart(_rebuild_start(builder, row, stamp), min(row.started_at or builder.now, builder.now)),),
        ledger_changes=(Reserve(allocation, resumes=True),),
        events=(Event("JobUpdated", f"adopted its instance on {row.node}, which was started after the backup"),),
    )
    return running.reconcile_running(builder, allocation, Running(row)).requeue_at(builder.now)


def _rebuild_start(builder: DecisionBuilder, row: Instance, stamp: StartStamp) -> Effect:
    spec = updated(builder.job.spec, on_disconnect=stamp.on_disconnect, time_limit_seconds=stamp.time_limit_seconds)
    as_started = changed(builder, job=changed(builder.job, spec=spec))
    start = build_start(as_started, parse_id(row.id), row.node, stamp.devices, builder.status)
    return changed(start, request={**start.request, ready_lists.ADOPTED: True})


def _vacate(builder: DecisionBuilder) -> DecisionBuilder:
    """Drop the allocations, the open starts and the move of the instances that the survivor has replaced."""
    if builder.active_move is not None:
        builder = move_record.end(builder, "aborted", "the job has had another instance since the server's backup")
    allocations = builder.view.allocations
    starts = (start_of(builder.view, allocation.instance) for allocation in allocations)
    return builder.adding(
        changes=[DiscardStart(start.key) for start in starts if start is not None and not start.final],
        ledger_changes=[Release(allocation.id) for allocation in allocations],
    )


def _wait(builder: DecisionBuilder, row: Instance, survivor: Survivor, obstacle: SurvivorObstacle) -> DecisionBuilder:
    message = survivors.describe(builder.job, obstacle)
    stops_at = None
    if not builder.view.awaits_resume:
        stops_at = survivor.stops_at or builder.now + SETTLE_SECONDS
        problem, remedy = survivors.explain(builder.job, obstacle)
        if builder.now >= stops_at:
            event = Event("JobUpdated", f"is stopping on {row.node}: it {problem}", "Warning")
            rejected = _reject(builder, survivor).adding(events=(event,))
            if obstacle == "NewerSpec":  # the job must not go back to the backup's spec on its way to a later one
                return rejected.adding(changes=(kept_spec.ForgetKeptSpec(),))
            return rejected
        message = f"{problem}, and will be stopped after {rfc3339(int(stops_at))}"
        if remedy:
            message += f" unless you {remedy}"
    # A start would run the job twice, and two jobs that have swapped places would wait for each other's capacity.
    if (obstacle == "NoFit" or "unsent" in builder.lives.values()) and not _list_recorded(builder):
        builder = gate.skip_withdrawn_id(_vacate(builder))
    waiting = builder.transition(to_starting).with_status(
        survivor=updated(survivor, obstacle=obstacle, stops_at=stops_at)
    )
    return waiting.holding("Instance", message, Ref("node", row.node)).requeue_at(builder.now + RECHECK_SECONDS)


def _reject(builder: DecisionBuilder, survivor: Survivor) -> DecisionBuilder:
    """The next reconcile stops the survivor, like any instance without an allocation, unless it is desired."""
    builder = changed(builder, status=builder.job.status)
    if builder.wanted == survivor.instance:
        builder = gate.skip_restored_ids(builder)
    issued = max(builder.status.issued, parse_id(survivor.instance).attempt)
    return builder.with_status(survivor=None, issued=issued).requeue_at(builder.now)
