"""The addresses that the jobs of a bundle use: where each reference points.

A reference stands for the place of a job, which is known before the job is ready. So two jobs may name each other. A
reference without a place keeps its last value: no running job is stopped because another one has no address. All
jobs get a new address concurrently, and those that have to restart for it take turns by their permits.

A ready list is the exception: it holds the jobs that are serving, and the places of all jobs only while none is.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from rmctl.controllers.disruption import is_serving
from rmctl.controllers.expansion import Expected
from rmctl.controllers.kinds.bundle.view import Neighbours
from rmctl.controllers.peers import is_listed_as_ready
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_references import READY, JobReference, Place, first_port, job_references, reference_of
from rmctl.resources.names import ROLES, JobKey, job_key, people
from rmctl.resources.substitution import NODE_ADDRESS

PLACED = ("scheduled", "starting", "running", "stopping")
"""Phases in which a job has a place on its node."""
OWN_ADDRESS = f"${{{NODE_ADDRESS}}}"
"""The address of the job itself, which its node fills in: it never has to restart because of its own move."""


@dataclass(frozen=True)
class Addressing:
    """`documents` are the specs of jobs with the places of their peers."""

    documents: Mapping[str, Document]
    uses: tuple[str, ...] = ()
    """The keys of all references."""
    waiting: str = ""
    """Which changed job keeps its old spec, and for which address it waits."""


def with_addresses(
    expected: Sequence[Expected],
    documents: Mapping[str, Document],
    held: Collection[str],
    jobs: Mapping[str, Job],
    neighbours: Neighbours,
    present: Callable[[Job], Document],
) -> Addressing:
    """Add the places to the specs of jobs. Those in `held` keep their `present` spec for now.

    So does a job that serves until all references of its new spec have a place.
    """
    if not any(one.references for one in expected) and not any(job.spec.peers for job in jobs.values()):
        return Addressing(documents)
    made, waiting = {}, ""
    for one in expected:
        name, job = one.key.wire, jobs.get(one.key.wire)
        old = {} if job is None else job.spec.peers
        kept = {} if job is None else _kept(job)
        needed = kept if name in held else _needed(one.references)
        document, places = documents[name], _find(one.key, needed, old, neighbours)
        missing = next((key for key, found in places.items() if not found), None)
        if missing is not None and job is not None and is_serving(job):
            waiting = waiting or f"{people(name)} waits for the address of {reference_of(missing).name}"
            document, places = present(job), _find(one.key, kept, old, neighbours)
        shown = {key: [_written(place) for place in found] for key, found in places.items()}
        made[name] = without(document, "peers") | ({"peers": shown} if shown else {})
    uses = sorted({reference.key for one in expected for reference in one.references})
    return Addressing(made, tuple(uses), waiting)


def _needed(references: Iterable[JobReference]) -> dict[str, bool]:
    """The keys of references, and whether they need a port."""
    found: dict[str, bool] = {}
    for reference in sorted(references, key=lambda reference: reference.key):
        found[reference.key] = found.get(reference.key, False) or reference.field != "address"
    return found


def _kept(job: Job) -> dict[str, bool]:
    """The same for the present spec of a job."""
    needed = _needed(job_references(text for _, text in job.spec.texts_with_references()))
    return {
        key: needed.get(key, False) or any(place.port is not None for place in places)
        for key, places in job.spec.peers.items()
    }


def _written(place: Place) -> Document:
    return place.model_dump(mode="json", by_alias=True, exclude_defaults=True)


def _find(
    own: JobKey, keys: Mapping[str, bool], old: Mapping[str, Sequence[Place]], neighbours: Neighbours
) -> dict[str, tuple[Place, ...]]:
    """The places for each key: the present ones, else the old ones."""
    found = {}
    for key, with_port in keys.items():
        reference, before = reference_of(key), old.get(key, ())
        resolve = {"all": _all_places, READY: _ready_places}.get(reference.field, _first_place)
        places = resolve(own, reference, before, neighbours)
        found[key] = tuple(place for place in places if place.port is not None or not with_port) or tuple(before)
    return found


def _roles(own: JobKey, reference: JobReference, before: Sequence[Place]) -> Iterable[str]:
    """The copies to look into: the own one, or in another bundle the one that was used, then the primary."""
    if not reference.bundle:
        return (own.role,)
    used = [key.role for place in before[:1] if (key := job_key(place.job)) is not None]
    return dict.fromkeys((*used, *ROLES))


def _first_place(
    own: JobKey, reference: JobReference, before: Sequence[Place], neighbours: Neighbours
) -> Sequence[Place]:
    for role in _roles(own, reference, before):
        key = JobKey(reference.bundle or own.bundle, role, reference.job)
        job = next((job for job in neighbours.jobs.get(key.bundle, ()) if job.name == key.wire), None)
        place = None if job is None else _place(own, job, before, neighbours)
        if place is not None:
            return (place,)
    return ()


def _all_places(
    own: JobKey, reference: JobReference, before: Sequence[Place], neighbours: Neighbours
) -> Sequence[Place]:
    """Every job of the entry that has a place, or had one. None as long as some have not been planned yet."""
    for role in _roles(own, reference, before):
        members = _members(own, reference, role, neighbours)
        places = [_place(own, job, before, neighbours) for job in members]
        if any(place is None and _untried(job) for place, job in zip(places, members, strict=True)):
            return ()
        if any(places):
            known = {place.job: place for place in before}
            either = (place or known.get(people(job.name)) for place, job in zip(places, members, strict=True))
            return [place for place in either if place is not None]
    return ()


def _ready_places(
    own: JobKey, reference: JobReference, before: Sequence[Place], neighbours: Neighbours
) -> Sequence[Place]:
    """The ready jobs of the entry, each with the port of its instance: a deferred update may be about to change it."""
    for role in _roles(own, reference, before):
        ready = filter(is_listed_as_ready, _members(own, reference, role, neighbours))
        places = [place for job in ready if (place := _place(own, job, before, neighbours, job.status.ports))]
        if places:
            return places
    return _all_places(own, reference, before, neighbours)


def _members(own: JobKey, reference: JobReference, role: str, neighbours: Neighbours) -> list[Job]:
    bundle = neighbours.jobs.get(reference.bundle or own.bundle, ())
    members = (job for job in bundle if (job.spec.role, job.spec.entry) == (role, reference.job) and not job.deleting)
    return sorted(members, key=lambda job: job.spec.member)


def _untried(job: Job) -> bool:
    """Whether the job waits for its first plan."""
    stays = job.spec.placing_stopped or job.status.verdict is not None or not job.spec.active or job.spec.by_clock
    return job.status.phase == "pending" and not job.status.plans and not stays


def _place(
    own: JobKey, job: Job, before: Iterable[Place], neighbours: Neighbours, ports: Sequence[str] | None = None
) -> Place | None:
    """The place of a job; the old value if it is the same, since that also has the node before.

    `ports` default to those of its spec.
    """
    name, port = people(job.name), first_port(job.spec.requirements.host_ports if ports is None else ports)
    if job.name == own.wire:
        return Place(job=name, address=OWN_ADDRESS, port=port)
    node = job.status.node
    address = neighbours.addresses.get(node or "")
    if job.deleting or node is None or not address or job.status.phase not in PLACED:
        return None
    old = next((place for place in before if place.job == name), None)
    if old is not None and (old.node, old.address, old.port) == (node, address, port):
        return old
    moved_from = None if old is None or old.node == node else old.node
    return Place(job=name, node=node, address=address, port=port, moved_from=moved_from)
