"""Pins an image digest to each version of an entry, so that all its jobs, and any undo, run the same image."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob, run_fingerprint
from rmctl.controllers.workloads.rollout.inputs import RolloutOrigin
from rmctl.controllers.workloads.rollout.undone_restart import restored_pins
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import latest
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.model import updated
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.records.images import HUB, LOCAL_BUILDS, digest_of, registry_of


class JobPair(NamedTuple):
    """A desired job spec, paired with the stored job if it exists."""

    desired: JobSpec
    job: Job | None


def pin_bundle(
    bundle: Bundle,
    expected: Sequence[ExpectedJob],
    documents: Mapping[str, Document],
    jobs: Mapping[str, Job],
    origin: RolloutOrigin,
) -> tuple[tuple[ImagePin, ...], dict[str, Document]]:
    """Return the bundle's pins, and the desired job documents with their digests added."""
    stored = (*restored_pins(origin.trail), *bundle.status.images)
    entries: dict[str, dict[str, JobPair]] = {}
    for expected_job in expected:
        if _has_mutable_tag(expected_job.spec):
            entries.setdefault(expected_job.spec.entry, {})[expected_job.key.wire] = JobPair(
                expected_job.spec, jobs.get(expected_job.key.wire)
            )
    pins, pinned = [], dict(documents)
    for entry, slots_by_name in entries.items():
        slots = list(slots_by_name.values())
        sole = slots[0].job if len(slots) == 1 else None
        restarted_at = latest((bundle.spec.restarted_at, None if sole is None else sole.spec.restarted_at))
        pin = _pin(entry, slots[0].desired, slots, restarted_at, _retried(stored, sole), origin.restorable)
        pins.append(pin := _mark_exact(pin, bundle.status.images, origin))
        # A single job keeps the digest in its status, not its spec, so `rmctl restart JOB` resolves the tag again.
        # But the new run that follows a postponed end begins without that status.
        if sole is not None and not sole.status.ended and _reported_digest(slots[0], restarted_at) is not None:
            pin = updated(pin, digest=None)
        pinned |= {name: with_digest(documents[name], (pin,)) for name in slots_by_name}
    return tuple(pins), pinned


def pin_service(
    service: NodeService, desired: JobSpec, jobs: Iterable[Job], origin: RolloutOrigin
) -> tuple[ImagePin, ...]:
    """Return the node service's pin, or an empty tuple if it needs none."""
    if not _has_mutable_tag(desired):
        return ()
    slots = [JobPair(desired, job) for job in jobs]
    stored = (*restored_pins(origin.trail), *service.status.images)
    pin = _pin(service.name, desired, slots, service.spec.restarted_at, stored, origin.restorable)
    return (_mark_exact(pin, service.status.images, origin),)


def with_digest(document: Document, pins: Sequence[ImagePin]) -> Document:
    """Add the entry's digest to a job document. `pins` is empty or contains only that entry's pin."""
    if pins and pins[0].digest is not None:
        document = document | {"imageDigest": pins[0].digest}
    if pins and pins[0].exact:
        document = document | {"exactImage": True}
    return document


def _has_mutable_tag(spec: JobSpec) -> bool:
    """Return True if the image tag needs pinning. Cron jobs are excluded, since each run resolves the tag again."""
    return spec.image is not None and spec.schedule is None and is_registry_tag(spec.image)


def is_registry_tag(image: str) -> bool:
    return not digest_of(image) and not image.startswith(LOCAL_BUILDS)


def _pin(
    entry: str,
    desired: JobSpec,
    slots: Sequence[JobPair],
    restarted_at: float | None,
    stored: Sequence[ImagePin],
    restorable: Sequence[ImagePin],
) -> ImagePin:
    """Keep the stored digest, restore an earlier one, use a newly pulled one, or adopt the first that a job reports."""
    pin = ImagePin(entry=entry, image=desired.image or "", version=_version(desired), restarted_at=restarted_at)
    existing = _find(stored, pin)
    if existing is None:
        earlier = _find(restorable, pin)
        if earlier is not None:
            pin = updated(pin, digest=next(_surviving_digests(slots), earlier.digest))
        else:
            pin = updated(pin, digest=_newly_pulled_digest(desired, slots))
    elif not _is_later(restarted_at, existing.restarted_at):
        pin = existing
    if pin.digest is not None:
        return pin
    reports = [report for slot in slots if (report := _reported_digest(slot, pin.restarted_at)) is not None]
    return updated(pin, digest=min(reports)[1]) if reports else pin


def _retried(stored: Sequence[ImagePin], sole: Job | None) -> Sequence[ImagePin]:
    """Until an undo has got its image, restarting the job retries the pull instead of resolving the tag again."""
    if sole is None or not (sole.spec.exact_image and sole.spec.image_digest):
        return stored
    return [updated(pin, restarted_at=latest((pin.restarted_at, sole.spec.restarted_at))) for pin in stored]


def _mark_exact(pin: ImagePin, current: Sequence[ImagePin], origin: RolloutOrigin) -> ImagePin:
    """Rule out the tag once an undo has returned to another digest.

    An image without a registry in its name may have been built on each node, with a different digest each time. Its tag
    therefore remains a fallback, unless it is known to name the image that was undone.
    """
    previous = next((each for each in current if each.entry == pin.entry), None)
    if previous is None or pin.digest is None:
        return pin
    if previous.digest == pin.digest:
        return updated(pin, exact=previous.exact)
    is_restored = any(each.digest == pin.digest for each in (*origin.restorable, *restored_pins(origin.trail)))
    has_moved = previous.image == pin.image and previous.digest is not None
    return updated(pin, exact=is_restored and (has_moved or registry_of(pin.image) not in HUB))


def _newly_pulled_digest(desired: JobSpec, slots: Iterable[JobPair]) -> str | None:
    """Once every job has received `pulled`, it is history: a restart may have resolved the tag again since."""
    pulled, received = desired.pulled, [job.spec.pulled for _, job in slots if job is not None]
    if pulled is None or pulled.image != desired.image or (received and all(each == pulled for each in received)):
        return None
    return pulled.digest


def _surviving_digests(slots: Iterable[JobPair]) -> Iterator[str]:
    """Yield the digests of the instances that an undo leaves running.

    These can differ from the digests in the history, because a restart resolves the tag again.
    """
    for desired, job in slots:
        if job is not None and job.status.image_digest is not None:
            same_run = updated(desired, restarted_at=job.spec.restarted_at, node=job.spec.node)
            if job.status.run_fingerprint == run_fingerprint(same_run):
                yield job.status.image_digest


def _find(pins: Sequence[ImagePin], like: ImagePin) -> ImagePin | None:
    return next((pin for pin in pins if (pin.entry, pin.version) == (like.entry, like.version)), None)


def _reported_digest(slot: JobPair, restarted_at: float | None) -> tuple[float, str] | None:
    """Return the job's ready time and digest, if it runs the desired version and started after `restarted_at`."""
    job = slot.job
    if job is None or job.status.image_digest is None or _is_later(restarted_at, job.spec.restarted_at):
        return None
    if job.status.run_fingerprint != run_fingerprint(job.spec) or _version(job.spec) != _version(slot.desired):
        return None
    return job.status.ready_at or math.inf, job.status.image_digest


def _version(spec: JobSpec) -> str:
    """Return the run fingerprint, ignoring a service's node and the restart time."""
    if spec.restarted_at is not None or spec.node_service:
        spec = updated(spec, restarted_at=None, node=None if spec.node_service else spec.node)
    return run_fingerprint(spec)[:16]


def _is_later(instant: float | None, other: float | None) -> bool:
    return instant is not None and (other is None or instant > other)
