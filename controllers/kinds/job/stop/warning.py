"""Decides whether a stop begins with the job's `warning`, and how long SIGTERM then waits.

The cause that is named to the gate decides whether there is a warning. The shim sends both signals, so a stop that has
begun needs no server. A second stop command ends the wait early.
"""

from __future__ import annotations

import math

from rmctl.controllers.kinds.job.core import effects, instances
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.stop import open_requests
from rmctl.controllers.workloads.disruption.stop_time import warning_seconds
from rmctl.resources.instants import next_after, whole_milliseconds
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import EffectRecord

DELIVERY_SECONDS = 1.0
"""A second stop command replaces the first, so it must not overtake the warning."""


def seconds_for(builder: DecisionBuilder, instance: str, node: str) -> float | None:
    """Return the time from the warning to SIGTERM for the instance's first stop command, or None for no warning."""
    if not has_warning(builder, instance) or _is_abrupt(builder) or _has_been_warned(builder, instance):
        return None
    if (gang_due := _gang_sigterm(builder)) is not None:
        return _seconds_until(builder, min(gang_due, deadline(builder, node)))
    terms = builder.status.preemption
    is_preempted = terms is not None and terms.preempted_for is not None
    if not (is_preempted or instance in builder.announced or open_requests.may_drain(builder, instance)):
        return None
    last = builder.status.last_exit
    is_evicted = last is not None and last.cause in ("evicted", "reclaimed") and last != builder.job.status.last_exit
    seconds = seconds_on(builder, node, is_evicted=is_evicted)
    if (drain := open_requests.drain_for(builder, instance, node)) is None:
        return seconds
    return max(min(seconds, open_requests.longest_hold(builder)), drain.seconds)  # its requests finish meanwhile


def has_warning(builder: DecisionBuilder, instance: str) -> bool:
    """A change of `warning` applies only from the next start. An adopted instance has no start on record."""
    start = instances.start_of(builder.view, instance)
    return bool(builder.job.spec.warning if start is None else start.request["spec"].get("warning"))


def deadline(builder: DecisionBuilder, node: str) -> float:
    """Return the Unix time after which SIGTERM no longer waits for the warning."""
    spec = builder.job.spec
    return min(builder.view.eviction_time(node, spec.stop_grace_seconds), spec.end_date_time or math.inf)


def seconds_on(builder: DecisionBuilder, node: str, *, is_evicted: bool) -> float:
    """An eviction that has begun ahead of its deadline delays nobody, so only other stops have an upper limit."""
    spec = builder.job.spec
    if spec.warning is None:
        return 0.0
    is_early = is_evicted and builder.view.eviction_time(node, spec.stop_grace_seconds) < math.inf
    longest = spec.warning.seconds if is_early else warning_seconds(spec)
    return min(longest, _seconds_until(builder, deadline(builder, node)))


def _seconds_until(builder: DecisionBuilder, due: float) -> float:
    return round(max(due - builder.now, 0.0), 3)


def _is_abrupt(builder: DecisionBuilder) -> bool:
    return builder.is_abrupt or open_requests.is_stopped_now(builder)


def _has_been_warned(builder: DecisionBuilder, instance: str) -> bool:
    """Return True if the instance is being stopped at an end of which it has already been warned."""
    allocations = (each for each in builder.view.allocations if each.instance == instance)
    ends = [each.ends_at for each in allocations if each.must_vacate(builder.now)]
    if builder.status.ended:
        ends.append(builder.job.spec.end_date_time)
    records = (builder.view.effects.get(effects.warning_key(instance, end)) for end in ends if end is not None)
    return any(record is not None and record.state == "applied" for record in records)


def _gang_sigterm(builder: DecisionBuilder) -> float | None:
    """Return when the members that have been warned get SIGTERM. A checkpoint needs every rank."""
    entry = builder.job.spec.entry
    gangs = (other.status.gang for other in builder.view.sibling_jobs if other.spec.entry == entry)
    return min((gang.sigterm_at for gang in gangs if gang is not None and gang.sigterm_at is not None), default=None)


def must_interrupt(builder: DecisionBuilder, instance: str) -> bool:
    """Return True if the instance may be acting on its warning, and has to get SIGTERM now."""
    stop = _find_warned_stop(builder, instance)
    return stop is not None and (_is_abrupt(builder) or builder.now >= _interruption_time(builder, stop))


def _find_warned_stop(builder: DecisionBuilder, instance: str) -> EffectRecord | None:
    """Return the instance's stop command if it has a warning, unless a later command has ended the wait."""
    stops = [stop for stop in instances.stops_of(builder.view, instance) if stop.state != "rejected"]
    return stops[0] if len(stops) == 1 and "warnSeconds" in stops[0].request else None


def _interruption_time(builder: DecisionBuilder, stop: EffectRecord) -> float:
    due = min(deadline(builder, stop.target), _gang_sigterm(builder) or math.inf)
    return max(due, (stop.completed_at or math.inf) + DELIVERY_SECONDS)


def track(builder: DecisionBuilder) -> DecisionBuilder:
    """Watch for an earlier deadline during a warning, and tell the job's gang when SIGTERM is due."""
    for effect in builder.effects:
        if "warnSeconds" in effect.request:
            builder = _tell_gang(builder, builder.now + effect.request["warnSeconds"])
    wanted = builder.wanted
    for row in builder.view.instances:
        if row.alive and row.id != wanted and (stop := _find_warned_stop(builder, row.id)) is not None:
            due = _interruption_time(builder, stop)
            until = next_after(builder.now, [due]) if math.isfinite(due) else None
            builder = builder.waiting("Instance", Ref("drain", row.node), until=until)
            builder = _tell_gang(builder, max(deadline(builder, row.node), stop.created_at))
    return builder


def _tell_gang(builder: DecisionBuilder, due: float) -> DecisionBuilder:
    gang = builder.status.gang
    if gang is None or not math.isfinite(due) or whole_milliseconds(due) >= (gang.sigterm_at or math.inf):
        return builder
    return builder.with_status(gang=updated(gang, sigterm_at=whole_milliseconds(due)))
