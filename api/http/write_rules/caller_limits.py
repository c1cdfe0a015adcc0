"""The defaults and limits of a spec that depend on who writes it."""

from __future__ import annotations

import math

from rmctl.api.http.access.personal import denied
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.grants import granted_entries
from rmctl.controllers.admission.lookups import Lookups
from rmctl.resources.canonical_json import Document
from rmctl.resources.defaults import DEFAULT_REQUIREMENTS
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.pool import PoolSpec
from rmctl.resources.kinds.pool_queue import QueuePolicy
from rmctl.resources.names import Ref
from rmctl.resources.resource import Spec

MAX_MEMBER_GRACE_SECONDS = 300
"""The grace period follows the time limit, so a long one would get around `maxTimeSeconds`."""


def with_defaults(
    caller: Caller, ref: Ref, document: Document, spec: Spec | None, before: Spec | None, lookups: Lookups
) -> Document:
    """Fill in a member's time limits and memory. They are stored, so a later change to the pool affects no job."""
    if ref.kind == "reservation" and caller.is_personal(ref.project):
        return {"forProject": True, **document}
    if not (caller.is_member and isinstance(spec, BundleSpec)):
        return document
    queue = _queues(spec, lookups).get(spec.pool, QueuePolicy())
    entries = zip(spec.jobs, document["jobs"], strict=True)
    stored = {entry.job_name: entry for entry in before.jobs} if isinstance(before, BundleSpec) else {}
    jobs = [given | _defaults(entry, given, stored.get(entry.job_name), queue) for entry, given in entries]
    return {**document, "jobs": jobs}


def _defaults(entry: JobEntry, given: Document, stored: JobEntry | None, queue: QueuePolicy) -> Document:
    defaults: Document = {}
    if entry.time_limit_seconds is None and queue.max_time_seconds is not None:
        defaults["timeLimitSeconds"] = queue.max_time_seconds
        # An entry from before 0.7.0 has no such record, and adding one would change an unchanged manifest.
        if stored is None or stored.default_time_limit_seconds or stored.time_limit_seconds != queue.max_time_seconds:
            defaults["defaultTimeLimitSeconds"] = queue.max_time_seconds
    requested = entry.requirements
    if not (requested.required_memory_mib or entry.exclusive) and queue.memory_mib_per_vcpu is not None:
        vcpu = max(
            requested.required_capacity or DEFAULT_REQUIREMENTS["requiredCapacity"], requested.required_cores or 0
        )
        memory = math.ceil(vcpu * queue.memory_mib_per_vcpu)
        defaults["requirements"] = {**given.get("requirements", {}), "requiredMemoryMiB": memory}
    return defaults


def service_warnings(given: Spec | None, filled: Spec | None) -> list[str]:
    """Name the services that a default time limit has turned into run-to-completion jobs."""
    if not (isinstance(given, BundleSpec) and isinstance(filled, BundleSpec)):
        return []
    return [
        f"spec.jobs[{index}]: the pool limits members' jobs to {format_duration(after.time_limit_seconds)}, so this "
        "one then ends, and an update does not replace its running instance; to run it for longer, ask an "
        "operator to extend its time limit"
        for index, (entry, after) in enumerate(zip(given.jobs, filled.jobs, strict=True))
        if after.time_limit_seconds and not entry.time_limit_seconds
        if not (entry.run_to_completion or entry.interactive or entry.gang or entry.tasks or entry.schedule)
    ]


def check(caller: Caller, ref: Ref, spec: Spec, before: Spec | None, lookups: Lookups) -> None:
    """Raise Denied if the spec exceeds the caller's limits. What an operator has granted may stay, in the same pool."""
    if not isinstance(spec, BundleSpec):
        return
    if caller.is_personal(ref.project):
        _check_personal(caller, spec)
    for pool, queue in _queues(spec, lookups).items() if caller.is_limited else ():
        granted = before if isinstance(before, BundleSpec) and pool in _pools(before) else None
        highest = 0 if caller.is_member else queue.max_priority_of(ref.project)
        if highest is not None and spec.priority > max(highest, 0 if granted is None else granted.priority):
            raise denied(caller, f'set spec.priority to {spec.priority}: the maximum in pool "{pool}" is {highest}')
        if caller.is_member and queue.max_time_seconds is not None:
            _check_time_limits(caller, spec, granted, pool, queue.max_time_seconds)


def _check_personal(caller: Caller, spec: BundleSpec) -> None:
    if caller.is_member and spec.override_reservation:
        raise denied(caller, "set spec.overrideReservation: ask an operator")
    for index, entry in enumerate(spec.jobs):
        if entry.image:
            remedy = "the container engine runs as root; run Apptainer in the job instead"
            raise denied(caller, f"set spec.jobs[{index}].image in a personal project: {remedy}")
        if entry.routes or entry.address:
            field = f"spec.jobs[{index}].{'routes' if entry.routes else 'address'}"
            raise denied(caller, f"set {field} in a personal project: use `rmctl port-forward` to reach the job")
        if caller.is_member and entry.stop_grace_seconds > MAX_MEMBER_GRACE_SECONDS:
            value = f"spec.jobs[{index}].stopGraceSeconds to {entry.stop_grace_seconds:g}"
            raise denied(caller, f"set {value}: the maximum is {MAX_MEMBER_GRACE_SECONDS}")


def _check_time_limits(caller: Caller, spec: BundleSpec, granted: BundleSpec | None, pool: str, longest: float) -> None:
    entries = granted_entries(spec, granted) if granted else {}
    before = {name: entry.time_limit_seconds for name, entry in entries.items()}
    for entry in spec.jobs:
        seconds = entry.time_limit_seconds
        if seconds is None or seconds > max(longest, before.get(entry.job_name) or 0):
            limit = "no time limit" if seconds is None else f"a time limit of {format_duration(seconds)}"
            maximum = f'the maximum in pool "{pool}" is {format_duration(longest)}'
            raise denied(caller, f'give job "{entry.job_name}" {limit}: {maximum}')


def _pools(spec: BundleSpec) -> list[str]:
    policy = spec.resilience_policy
    return [spec.pool, *([policy.pool] if policy is not None and policy.pool else [])]


def _queues(spec: BundleSpec, lookups: Lookups) -> dict[str, QueuePolicy]:
    """A missing pool is reported by admission. These callers cannot write pools, so the stored specs are in force."""
    pools = {name: lookups.stored(Ref("pool", name)) for name in _pools(spec)}
    return {name: pool.queue or QueuePolicy() for name, pool in pools.items() if isinstance(pool, PoolSpec)}
