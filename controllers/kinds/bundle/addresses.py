"""Resolves the address references in a bundle's jobs to endpoints.

A job's endpoint is known as soon as it is scheduled, before it is ready, so two jobs may refer to each other. A
reference that cannot be resolved keeps its last value: a running job is never stopped because a peer has no address.
All jobs receive a new address concurrently, and those that must restart for it are serialized by disruption permits.

A ready list is the exception: it contains only serving jobs, and falls back to all jobs while none is serving.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from rmctl.controllers.kinds.bundle.view import SCHEDULED_PHASES, Peers
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob
from rmctl.controllers.workloads.peers import awaits_placement, is_about_to_be_placed, is_listed_as_ready
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import (
    READY,
    JobReference,
    Place,
    first_port,
    is_ready_list,
    job_references,
    reference_of,
)
from rmctl.resources.names import JobKey, job_display_name, job_key
from rmctl.resources.substitution import NODE_ADDRESS

OWN_ADDRESS = f"${{{NODE_ADDRESS}}}"
"""Placeholder for a job's own address. The node fills it in, so that moving the job does not cause a second restart."""


@dataclass(frozen=True)
class Addressing:
    """The result of address resolution. `documents` are the job specs, including their peers' endpoints."""

    documents: Mapping[str, Document]
    uses: tuple[str, ...] = ()
    """The keys of all references."""
    waiting: str = ""
    """Describes a job whose spec change is on hold, and the address that it is waiting for."""
    held: frozenset[str] = frozenset()
    """The names of all jobs whose spec change is on hold."""


def with_addresses(
    expected: Sequence[ExpectedJob],
    documents: Mapping[str, Document],
    held: Collection[str],
    jobs: Mapping[str, Job],
    neighbours: Peers,
    current_document: Callable[[Job], Document],
) -> Addressing:
    """Add peer endpoints to the job specs. Jobs in `held` keep their current spec for now.

    A serving job also keeps its current spec until every reference in the new spec resolves.
    """
    if not any(expected_job.references for expected_job in expected) and not any(
        job.spec.peers or job.status.kept_references for job in jobs.values()
    ):
        return Addressing(documents)
    resolved_documents, waiting, on_hold = {}, "", set()
    for expected_job in expected:
        name, job = expected_job.key.wire, jobs.get(expected_job.key.wire)
        old = {} if job is None else job.spec.peers
        current_references = {} if job is None else _current_port_requirements(job)
        needed = current_references if name in held else _port_requirements(expected_job.references)
        document, endpoints = documents[name], _resolve_references(expected_job.key, needed, old, neighbours)
        if job is not None and (reason := _hold_reason(expected_job.key, job, endpoints, neighbours)):
            waiting = waiting or f"{job_display_name(name)} {reason}"
            on_hold.add(name)
            document, endpoints = (
                current_document(job),
                _resolve_references(expected_job.key, current_references, old, neighbours),
            )
        if job is not None and job.status.kept_references:
            endpoints = _kept_endpoints(expected_job.key, job, neighbours) | endpoints
        peers = {key: [_serialize(place) for place in resolved] for key, resolved in endpoints.items()}
        resolved_documents[name] = without(document, "peers") | ({"peers": peers} if peers else {})
    uses = sorted({reference.key for expected_job in expected for reference in expected_job.references})
    return Addressing(resolved_documents, tuple(uses), waiting, frozenset(on_hold))


def _kept_endpoints(own: JobKey, job: Job, neighbours: Peers) -> dict[str, tuple[Place, ...]]:
    """Leave out what cannot be resolved, or it would keep the new spec from starting."""
    endpoints = _resolve_references(own, dict.fromkeys(job.status.kept_references, False), job.spec.peers, neighbours)
    return {key: places for key, places in endpoints.items() if places}


def hold_reason(expected_job: ExpectedJob, job: Job, neighbours: Peers) -> str | None:
    """Return why `with_addresses` would keep the job on its current spec, or None."""
    needed = _port_requirements(expected_job.references)
    endpoints = _resolve_references(expected_job.key, needed, job.spec.peers, neighbours)
    return _hold_reason(expected_job.key, job, endpoints, neighbours)


def _hold_reason(own: JobKey, job: Job, endpoints: Mapping[str, Sequence[Place]], neighbours: Peers) -> str | None:
    """A job that replaces one ready list with another, as after a rename, also waits for a ready job in the new one."""
    if not is_serving(job):
        return None
    if (missing := next((key for key, resolved in endpoints.items() if not resolved), None)) is not None:
        return f"is waiting for the address of {reference_of(missing).name}"
    if any(is_ready_list(key) and key not in endpoints for key in job.spec.peers):
        for reference in (reference_of(key) for key in endpoints if is_ready_list(key) and key not in job.spec.peers):
            if not any(map(is_listed_as_ready, _members(own, reference, (), neighbours))):
                return f"is waiting for a ready job of {reference.name}"
    return None


def _port_requirements(references: Iterable[JobReference]) -> dict[str, bool]:
    """Map each reference key to whether it needs a port."""
    needs_port: dict[str, bool] = {}
    for reference in sorted(references, key=lambda reference: reference.key):
        needs_port[reference.key] = needs_port.get(reference.key, False) or reference.field != "address"
    return needs_port


def _current_port_requirements(job: Job) -> dict[str, bool]:
    """Map each reference key in the job's current spec to whether it needs a port."""
    needed = _port_requirements(job_references(text for _, text in job.spec.texts_with_references()))
    return {
        key: needed.get(key, False) or any(place.port is not None for place in places)
        for key, places in job.spec.peers.items()
    }


def _serialize(place: Place) -> Document:
    return place.model_dump(mode="json", by_alias=True, exclude_defaults=True)


def _resolve_references(
    own: JobKey, keys: Mapping[str, bool], old: Mapping[str, Sequence[Place]], neighbours: Peers
) -> dict[str, tuple[Place, ...]]:
    """Resolve each key to its current endpoints, falling back to the previous ones."""
    resolved = {}
    for key, with_port in keys.items():
        reference, before = reference_of(key), old.get(key, ())
        resolve = {"all": _all_endpoints, READY: _ready_endpoints}.get(reference.field, _first_endpoint)
        places = resolve(own, reference, before, neighbours)
        resolved[key] = tuple(place for place in places if place.port is not None or not with_port) or tuple(before)
    return resolved


def _role(own: JobKey, reference: JobReference, before: Sequence[Place], neighbours: Peers) -> str:
    """Return the job's own replica, or another bundle's active one. Until that is known, the last one is kept."""
    used = (key.role for place in before if (key := job_key(place.job)) is not None)
    return neighbours.active.get(reference.bundle) or next(used, "primary") if reference.bundle else own.role


def _first_endpoint(
    own: JobKey, reference: JobReference, before: Sequence[Place], neighbours: Peers
) -> Sequence[Place]:
    key = JobKey(reference.bundle or own.bundle, _role(own, reference, before, neighbours), reference.job)
    jobs = (job for job in neighbours.jobs.get(key.bundle, ()) if job.name == key.wire)
    return [place for job in jobs if (place := _endpoint_of(own, job, before, neighbours))]


def _all_endpoints(own: JobKey, reference: JobReference, before: Sequence[Place], neighbours: Peers) -> Sequence[Place]:
    """Return the current or last known endpoint of each job in the entry.

    The result is empty while a job has yet to be tried for placement, so that the list changes only once. A job that
    may wait indefinitely, as for a lost volume, delays only the first list: a later one would go stale.
    """
    places = [(job, _endpoint_of(own, job, before, neighbours)) for job in _members(own, reference, before, neighbours)]
    delays_list = is_about_to_be_placed if before else awaits_placement
    if not any(place for _, place in places) or any(place is None and delays_list(job) for job, place in places):
        return ()
    known = {place.job: place for place in before}
    return list(filter(None, (place or known.get(job_display_name(job.name)) for job, place in places)))


def _ready_endpoints(
    own: JobKey, reference: JobReference, before: Sequence[Place], neighbours: Peers
) -> Sequence[Place]:
    """Return the endpoints of the entry's ready jobs.

    Ports are taken from the running instances, because they can differ from the spec while an update is deferred.
    """
    ready = filter(is_listed_as_ready, _members(own, reference, before, neighbours))
    places = [place for job in ready if (place := _endpoint_of(own, job, before, neighbours, job.status.ports))]
    return places or _all_endpoints(own, reference, before, neighbours)


def _members(own: JobKey, reference: JobReference, before: Sequence[Place], neighbours: Peers) -> list[Job]:
    bundle, role = neighbours.jobs.get(reference.bundle or own.bundle, ()), _role(own, reference, before, neighbours)
    members = (job for job in bundle if (job.spec.role, job.spec.entry) == (role, reference.job) and not job.deleting)
    return sorted(members, key=lambda job: job.spec.member)


def _endpoint_of(
    own: JobKey, job: Job, before: Iterable[Place], neighbours: Peers, ports: Sequence[str] | None = None
) -> Place | None:
    """Return the job's endpoint. An unchanged endpoint is reused, because it also records the previous node.

    `ports` defaults to the ports in the job's spec.
    """
    name, port = job_display_name(job.name), first_port(job.spec.requirements.reachable_ports(ports))
    if job.name == own.wire:
        return Place(job=name, address=OWN_ADDRESS, port=port)
    node = job.status.node
    address = neighbours.addresses.get(node or "")
    if job.deleting or node is None or not address or job.status.phase not in SCHEDULED_PHASES:
        return None
    old = next((place for place in before if place.job == name), None)
    if old is not None and (old.node, old.address, old.port) == (node, address, port):
        return old
    moved_from = None if old is None or old.node == node else old.node
    return Place(job=name, node=node, address=address, port=port, moved_from=moved_from)
