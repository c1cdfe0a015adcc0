"""Ties an image digest to each version of an entry, so that all of its jobs, and an undo, run the same image."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from rmctl.controllers.expansion import Expected, run_fingerprint
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import latest
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.records.images import digest_of

LOCAL_BUILDS = "localhost/"
"""Podman's prefix for an image that was built on the node. No registry could give its digest to another node."""


class Slot(NamedTuple):
    """A job that an entry asks for, and the stored job if there is one."""

    wanted: JobSpec
    job: Job | None


def pin_bundle(
    bundle: Bundle,
    expected: Sequence[Expected],
    documents: Mapping[str, Document],
    jobs: Mapping[str, Job],
    restorable: Sequence[ImagePin],
) -> tuple[tuple[ImagePin, ...], dict[str, Document]]:
    """The bundle's pins, and the wanted job documents with their digests."""
    entries: dict[str, dict[str, Slot]] = {}
    for made in expected:
        if _has_movable_tag(made.spec):
            entries.setdefault(made.spec.entry, {})[made.key.wire] = Slot(made.spec, jobs.get(made.key.wire))
    pins, pinned = [], dict(documents)
    for entry, named in entries.items():
        slots = list(named.values())
        sole = slots[0].job if len(slots) == 1 else None
        restarted_at = latest((bundle.spec.restarted_at, None if sole is None else sole.spec.restarted_at))
        pin = _pin(entry, slots[0].wanted, slots, restarted_at, bundle.status.images, restorable)
        pins.append(pin)
        # A sole job remembers the digest of its run. Without one in its spec, `rmctl restart JOB` resolves the tag.
        if len(slots) > 1 or _reported_digest(slots[0], restarted_at) is None:
            pinned |= {name: with_digest(documents[name], (pin,)) for name in named}
    return tuple(pins), pinned


def pin_service(
    service: NodeService, wanted: JobSpec, jobs: Iterable[Job], restorable: Sequence[ImagePin]
) -> tuple[ImagePin, ...]:
    """The pin of a node service, if it needs one."""
    if not _has_movable_tag(wanted):
        return ()
    slots = (Slot(wanted, job) for job in jobs)
    return (_pin(service.name, wanted, slots, service.spec.restarted_at, service.status.images, restorable),)


def with_digest(document: Document, pins: Sequence[ImagePin]) -> Document:
    """A job document with the digest of its entry. `pins` holds at most that entry's pin."""
    digest = pins[0].digest if pins else None
    return document if digest is None else {**document, "imageDigest": digest}


def _has_movable_tag(spec: JobSpec) -> bool:
    """Each run of a cron job resolves the tag again."""
    image = spec.image
    return image is not None and spec.schedule is None and not digest_of(image) and not image.startswith(LOCAL_BUILDS)


def _pin(
    entry: str,
    wanted: JobSpec,
    slots: Iterable[Slot],
    restarted_at: float | None,
    stored: Sequence[ImagePin],
    restorable: Sequence[ImagePin],
) -> ImagePin:
    """Keep the stored digest, restore that of an earlier generation, or adopt the first that a job has reported."""
    pin = ImagePin(entry=entry, image=wanted.image or "", version=_version(wanted), restarted_at=restarted_at)
    known = _find(stored, pin)
    if known is None:
        earlier = _find(restorable, pin)
        if earlier is not None:
            pin = pin.model_copy(update={"digest": next(_surviving_digests(slots), earlier.digest)})
    elif not _is_later(restarted_at, known.restarted_at):
        pin = known
    if pin.digest is not None:
        return pin
    reports = [report for slot in slots if (report := _reported_digest(slot, pin.restarted_at)) is not None]
    return pin.model_copy(update={"digest": min(reports)[1]}) if reports else pin


def _surviving_digests(slots: Iterable[Slot]) -> Iterator[str]:
    """The digests of the instances that an undo leaves running. After a restart they may differ from the recorded."""
    for wanted, job in slots:
        if job is not None and job.status.image_digest is not None:
            same_run = wanted.model_copy(update={"restarted_at": job.spec.restarted_at, "node": job.spec.node})
            if job.status.run_fingerprint == run_fingerprint(same_run):
                yield job.status.image_digest


def _find(pins: Sequence[ImagePin], like: ImagePin) -> ImagePin | None:
    return next((pin for pin in pins if (pin.entry, pin.version) == (like.entry, like.version)), None)


def _reported_digest(slot: Slot, restarted_at: float | None) -> tuple[float, str] | None:
    """When and with which digest the job became ready, if its run has the wanted version and follows that restart."""
    job = slot.job
    if job is None or job.status.image_digest is None or _is_later(restarted_at, job.spec.restarted_at):
        return None
    if job.status.run_fingerprint != run_fingerprint(job.spec) or _version(job.spec) != _version(slot.wanted):
        return None
    return job.status.ready_at or math.inf, job.status.image_digest


def _version(spec: JobSpec) -> str:
    """The run fingerprint without the restart time, which an undo does not restore, and without a service's node."""
    if spec.restarted_at is not None or spec.node_service:
        spec = spec.model_copy(update={"restarted_at": None, "node": None if spec.node_service else spec.node})
    return run_fingerprint(spec)[:16]


def _is_later(instant: float | None, other: float | None) -> bool:
    return instant is not None and (other is None or instant > other)
