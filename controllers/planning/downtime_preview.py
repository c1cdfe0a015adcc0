"""Reads from a settled sandbox which services a change would interrupt, and which jobs it would restart."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.job_history import JobHistories
from rmctl.controllers.planning.sandbox import Sandbox
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.controllers.workloads.disruption.stop_time import StopTime
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import changed_peers
from rmctl.resources.kinds.route import LONGEST_HOLD_SECONDS, SHARE_OF_HOLD
from rmctl.resources.names import Ref


class Downtime(NamedTuple):
    """The longest period in which an entry that is serving now would have no ready job."""

    bundle: Ref
    entry: str
    seconds: float | None
    """None if it is still down when the preview ends."""
    hold_seconds: int | None
    """How long all of its routes hold requests. None if it has no route."""
    stop: StopTime | None
    """How much of the hold the old instance can use up. `seconds` assumes that it exits immediately."""


def list_interrupted(sandbox: Sandbox, reader: FleetReader, changed: Collection[Ref]) -> list[Job]:
    """Return the ready jobs that are interrupted because of `changed`, which holds resources or jobs.

    The sandbox also continues the rollouts and moves that were already in progress.
    """
    jobs = _interrupted(sandbox.jobs)
    may_move = any(ref.kind not in ("bundle", "job", "template") for ref in changed)
    caused = {job.ref for job in jobs if job.ref in changed or job.belongs_to in changed}
    sources: dict[Ref, set[Ref]] = {}
    for job in jobs:
        after = reader.find(job.ref)
        if job.ref in caused or not isinstance(after, Job):
            continue
        places = (place for key in changed_peers(after.spec.peers, job.status.peers) for place in after.spec.peers[key])
        sources[job.ref] = {Ref("bundle", place.job.partition("/")[0], job.project) for place in places}
        is_updated = run_fingerprint(after.spec) != job.status.run_fingerprint
        is_moving = job.status.move is not None and not job.status.move.is_finished
        if not (sources[job.ref] or is_updated) and (may_move or not is_moving):  # such as a preemption
            caused.add(job.ref)
    while True:
        owners = {*changed, *(job.belongs_to for job in jobs if job.ref in caused)}
        followers = {ref for ref, bundles in sources.items() if bundles & owners}
        if followers <= caused:
            return [job for job in jobs if job.ref in caused]
        caused |= followers


def list_restarted(sandbox: Sandbox, affected: Sequence[Job]) -> list[Job]:
    """Return the ready jobs that would get another instance, as they are now."""
    return [job for job in affected if sandbox.jobs[job.ref].allocations]


def list_downtimes(sandbox: Sandbox, reader: FleetReader, affected: Sequence[Job]) -> Iterator[Downtime]:
    """An entry that the change removes, stops or ends has no downtime."""
    interrupted: dict[tuple[Ref, str], list[Job]] = {}
    for job in affected:
        interrupted.setdefault((job.belongs_to, job.spec.entry), []).append(job)
    for (owner, name), before in interrupted.items():
        bundle = reader.find(owner)
        if not isinstance(bundle, Bundle):
            continue
        entry = next((entry for entry in bundle.spec.jobs if entry.job_name == name), None)
        jobs = [job for job in reader.bundle_jobs(owner.name, owner.project) if job.spec.entry == name]
        if entry is None or not any(map(_should_serve, jobs)):
            continue
        routes = [route for route in entry.routes if route.redirect is None]
        members = [*jobs, *before]
        if routes and bundle.status.active is not None and not any(job.spec.failover_seconds for job in members):
            members = [job for job in members if job.spec.role == bundle.status.active.role]  # nothing would switch
        seconds = _find_longest_gap(members, sandbox.jobs)
        is_starting = sandbox.assumptions.next_at is not None and any(job.status.phase == "running" for job in jobs)
        if seconds is None or (seconds == math.inf and (sandbox.problem or is_starting)):
            continue
        hold_seconds = min((route.max_hold_seconds for route in routes), default=None)
        stop = _stop_within(hold_seconds, before[0], jobs[0]) if hold_seconds else None
        if hold_seconds and stop is not None and all(route.hold_seconds is None for route in routes):
            if seconds > hold_seconds or stop.seconds + seconds <= LONGEST_HOLD_SECONDS:
                stop = StopTime(0.0, 0.0)  # the default hold counts from the old instance's exit
            else:
                hold_seconds = LONGEST_HOLD_SECONDS
        yield Downtime(owner, name, None if seconds == math.inf else seconds, hold_seconds, stop)


def _stop_within(hold_seconds: int, old: Job, new: Job) -> StopTime | None:
    """The old instance has the grace period that it was started with. After a handover, it exits outside the hold."""
    if new.spec.migration_strategy == "handover":
        return None
    return StopTime(min(new.spec.max_drain_seconds, SHARE_OF_HOLD * hold_seconds), old.spec.stop_grace_seconds)


def _interrupted(histories: JobHistories) -> list[Job]:
    jobs = (histories[ref].before for ref in sorted(histories))
    return [job for job in jobs if job is not None and is_serving(job)]


def _should_serve(job: Job) -> bool:
    return is_service(job.spec) and job.spec.active and not (job.deleting or job.status.ended)


def _find_longest_gap(jobs: Sequence[Job], histories: JobHistories) -> float | None:
    """Return None if one of the jobs is always ready, and infinity if none is in the end."""
    ready = {job.ref: is_serving(histories[job.ref].before or job) for job in jobs}
    changes = ((at, ref, is_ready) for ref in ready for at, is_ready in histories[ref].readiness.items())
    gaps, down_at = [], None
    # The writes of a transaction share one time, and a job is stopped because another has become ready.
    for at, ref, is_ready in sorted(changes, key=lambda change: (change[0], not change[2])):
        ready[ref] = is_ready
        if down_at is None and not any(ready.values()):
            down_at = at
        elif down_at is not None and is_ready:
            gaps.append(at - down_at)
            down_at = None
    return max(gaps, default=None) if down_at is None else math.inf
