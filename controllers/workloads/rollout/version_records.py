"""Maintains `status.versions`: which versions of an owner's services have been proven, and which have failed.

Most owners never change or fail, so the records are created only when one does. For the same reason, no timer notes
that a job has been ready for a minute: that is checked when the job is about to be replaced, or a peer is crashing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.controllers.workloads.rollout.cause import Owner, entry_of
from rmctl.controllers.workloads.rollout.inputs import RolloutOrigin, describe_exit
from rmctl.controllers.workloads.rollout.proof import (
    has_proven,
    is_crash_looping,
    job_version,
    proof_time,
    ready_since,
    runs_its_spec,
)
from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.instants import earliest
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.version_record import VersionRecord, VersionState
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.store.specs.generations import RETAINED_GENERATIONS

MAX_JOB_VERSIONS = 32
"""Members with different ports have different digests. In a larger entry, the first ones speak for the version."""


class Versions(NamedTuple):
    records: tuple[VersionRecord, ...] | None
    events: tuple[Event, ...] = ()
    next_check: float | None = None


UNCHANGED = Versions(())
"""The owner still has its first version."""
UNRECORDED = Versions(None)
"""The owner has a past without records: it predates them, or was restored after its deletion."""


def track_versions(
    owner: Owner,
    desired: Iterable[ExpectedJob],
    jobs: Collection[Job],
    templates: Mapping[str, int],
    now: float,
    *,
    origin: RolloutOrigin,
    writes_jobs: bool,
) -> Versions:
    """Return the records to store. `templates` has the generation of each template that `desired` is based on."""
    status, records = owner.status, owner.status.versions
    if not status.observed_generation:
        return UNRECORDED if origin.undo else UNCHANGED
    is_changed = (status.observed_generation, status.templates) != (owner.generation, templates)
    if not (records or is_changed or [job for job in jobs if job.status.consecutive_failures > 1]):
        return UNRECORDED if records is None else UNCHANGED
    if not records:
        records = tuple(_first_records(owner, jobs))
    if is_changed:
        records = _with_current(owner, records, desired, templates, "unknown" if origin.undo else "unproven")
    by_version: dict[tuple[str, str], list[Job]] = {}
    for job in filter(runs_its_spec, jobs):
        by_version.setdefault((entry_of(job.spec), job_version(job.spec)), []).append(job)
    judged, events = [], []
    proof_times: list[float | None] = []
    for before in records:
        members = [job for digest in before.job_versions for job in by_version.get((before.entry, digest), ())]
        record = _judged(before, members, now, may_end=is_changed or writes_jobs)
        judged.append(record)
        if record.state == "failed":
            proof_times += map(proof_time, filter(_vouches_for_probes, members))
            if before.state != "failed":
                events.append(Event("VersionFailed", describe_failure(record), "Warning"))
    if is_changed:
        history = {source_of(owner.ref): origin.retained}
        judged = list(_retained(judged, _generations(owner, owner.generation, templates), history))
    return Versions(tuple(judged), tuple(events), earliest(proof_times))


def source_of(ref: Ref) -> str:
    """Return a resource's key in a record's `generations` and `deployedBy`."""
    return f"{ref.kind}/{ref.name}"


def describe_failure(record: VersionRecord) -> str:
    if record.state != "failed":
        return f"{record.entry}: {record.probe_failure or record.request_failure}"
    return f"{record.entry} kept crashing, and was never ready for a minute ({record.failure})"


def _first_records(owner: Owner, jobs: Iterable[Job]) -> Iterator[VersionRecord]:
    state: VersionState = "unknown" if owner.status.versions is None else "unproven"
    generations: dict[str, tuple[int, ...]] = {source_of(owner.ref): (owner.status.observed_generation,)}
    for specs in _services_by_entry(job.spec for job in jobs):
        yield updated(_new_record(specs), state=state, generations=generations)


def _services_by_entry(specs: Iterable[JobSpec]) -> Iterable[Sequence[JobSpec]]:
    entries: dict[str, list[JobSpec]] = {}
    for spec in sorted(specs, key=lambda spec: (spec.member, spec.index)):
        if is_service(spec) and spec.proxy is None:
            entries.setdefault(entry_of(spec), []).append(spec)
    return entries.values()


def _new_record(specs: Sequence[JobSpec]) -> VersionRecord:
    """Only the first member identifies the version, so that `count` does not affect it."""
    version = fingerprint(sorted({job_version(spec) for spec in specs if spec.member == 1}))[:12]
    digests = tuple(dict.fromkeys(map(job_version, specs[:MAX_JOB_VERSIONS])))
    return VersionRecord(entry=entry_of(specs[0]), version=version, job_versions=digests)


def _with_current(
    owner: Owner,
    records: Sequence[VersionRecord],
    desired: Iterable[ExpectedJob],
    templates: Mapping[str, int],
    initial_state: VersionState,
) -> tuple[VersionRecord, ...]:
    """Put the desired versions first, and note the generations that have them."""
    numbers = _generations(owner, owner.generation, templates)
    observed = _generations(owner, owner.status.observed_generation, owner.status.templates)
    written = {source: number for source, number in numbers.items() if observed.get(source, number) != number}
    earlier = {(record.entry, record.version): record for record in records}
    current = []
    for specs in _services_by_entry(job.spec for job in desired):
        new = updated(_new_record(specs), state=initial_state, current=False)
        record = earlier.pop((new.entry, new.version), new)
        if not record.current:
            sources = (source_of(owner.ref), f"template/{specs[0].template or new.entry}")
            deployed_by = {source: written[source] for source in sources if source in written}
            record = updated(record, deployed_by=deployed_by, probe_failing=False)
        generations = dict(record.generations)
        for source in sorted(numbers.keys() & {*generations, *record.deployed_by}):
            generations[source] = tuple(sorted({*generations.get(source, ()), numbers[source]}))
        current.append(updated(record, current=True, generations=generations, job_versions=new.job_versions))
    return (*current, *(_superseded(record, numbers) for record in earlier.values()))


def _generations(owner: Owner, generation: int, templates: Mapping[str, int]) -> dict[str, int]:
    return {source_of(owner.ref): generation} | {f"template/{name}": number for name, number in templates.items()}


def _superseded(record: VersionRecord, current: Mapping[str, int]) -> VersionRecord:
    """A generation that is still current no longer stands for the version, as after a fix to its template."""
    generations = {
        source: tuple(number for number in numbers if number != current.get(source))
        for source, numbers in record.generations.items()
    }
    return updated(record, current=False, generations=generations)


def _retained(
    records: Sequence[VersionRecord], numbers: Mapping[str, int], history: Mapping[str, frozenset[int]]
) -> Iterator[VersionRecord]:
    """Yield the records that the history refers to, and each entry's latest proof, which its retries depend on."""
    lacking_proof = {record.entry for record in records if record.current}
    for record in records:
        is_in_history = any(
            numbers[source] - number < RETAINED_GENERATIONS or number in history.get(source, ())
            for source in numbers.keys() & record.generations.keys()
            for number in record.generations[source]
        )
        is_latest_proof = record.state == "proven" and record.entry in lacking_proof
        if record.current or is_latest_proof or is_in_history:
            yield _trimmed(record, history)
        if record.state == "proven":
            lacking_proof.discard(record.entry)


def _trimmed(record: VersionRecord, history: Mapping[str, frozenset[int]]) -> VersionRecord:
    generations = {
        source: tuple(each for each in numbers if each in (*numbers[-RETAINED_GENERATIONS:], *history.get(source, ())))
        for source, numbers in record.generations.items()
    }
    return updated(record, generations=generations)


def _judged(record: VersionRecord, members: Sequence[Job], now: float, *, may_end: bool) -> VersionRecord:
    """`may_end` is True if this reconcile may replace the members, and their evidence with them."""
    if record.current or members:  # a rollout may hold a job at an earlier version, to which an undo would return
        record = _with_probe_results(record, members)
    if record.state == "proven":
        return record
    crash = next(filter(None, map(_find_crash_loop, members)), None)
    if not (may_end or crash or record.state == "failed"):
        return record
    if any(has_proven(job, now) for job in members if _vouches_for_probes(job)):
        return updated(record, state="proven", failure="")
    if crash is not None and record.state == "unproven":
        return updated(record, state="failed", failure=crash)
    return record


def _with_probe_results(record: VersionRecord, members: Sequence[Job]) -> VersionRecord:
    for job in members:
        if (trial := job.status.probe_trial) is not None and trial.state == "failed":
            return updated(record, probe_failure=trial.message, probe_failing=True)
    if not record.probe_failure:
        return record
    has_passed = any(map(_has_passed_probes, members))
    return updated(record, probe_failure="" if has_passed else record.probe_failure, probe_failing=False)


def _has_passed_probes(job: Job) -> bool:
    if job.status.probe_trial is None:
        return ready_since(job.status) is not None
    return job.status.probe_trial.state == "passed"


def _vouches_for_probes(job: Job) -> bool:
    """Return False if the job may owe its readiness to an earlier probe."""
    return job.status.probe_trial is None or job.status.probe_trial.state not in ("trying", "failed")


def _find_crash_loop(job: Job) -> str | None:
    last = job.status.last_exit
    return describe_exit(last) if last is not None and is_crash_looping(job) else None
