"""A bundle as an application: its addresses, replicas, routes and volumes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from rmctl.api.http.pages.parts.entries import ResourceEntry, entries
from rmctl.api.http.presenters.requests import request_cells
from rmctl.api.http.route_requests import read_load
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.route import Route
from rmctl.resources.names import ROLES, Ref
from rmctl.resources.status.addresses import job_addresses, public_address
from rmctl.resources.status.health import health_of
from rmctl.resources.wire import to_wire
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.resource_rows import AnyResource

MAX_ADDRESSES = 8
MAX_VOLUMES = 50


class AppAddress(NamedTuple):
    """`url` is empty unless a browser can open the address. `problem` is the reason of an unready route."""

    text: str
    url: str
    job: str
    problem: str


class Replica(NamedTuple):
    role: str
    is_active: bool
    ready: int
    total: int
    nodes: tuple[str, ...]
    zones: tuple[str, ...]
    since: float
    note: str
    """Why the active replica took over, or why the standby cannot."""


class RouteRow(NamedTuple):
    entry: ResourceEntry
    claim: str
    requests: tuple[str, ...]


class App(NamedTuple):
    addresses: tuple[AppAddress, ...]
    replicas: tuple[Replica, ...]
    routes: tuple[RouteRow, ...]
    volumes: tuple[ResourceEntry, ...]
    more_volumes: int


def read_app(tx: Tx, bundle: Bundle, children: Sequence[AnyResource]) -> App:
    jobs = [child for child in children if isinstance(child, Job)]
    routes = [child for child in children if isinstance(child, Route)]
    load = read_load(tx) if routes else None
    edge_spec = next((edge.document for edge in resources.list_all(tx, "edge")), {}) if routes else {}
    volumes = sorted({name for job in jobs for name in (*job.spec.volumes.values(), *job.status.volumes)})
    return App(
        tuple(islice(_addresses(bundle, jobs, routes, edge_spec), MAX_ADDRESSES)),
        tuple(_replicas(bundle, jobs)),
        tuple(
            RouteRow(entry, route.spec.claim, request_cells(route, load))
            for route, entry in zip(routes, entries(tx, routes), strict=True)
        ),
        entries(tx, list(_read_volumes(tx, volumes[:MAX_VOLUMES], bundle.project))),
        len(volumes[MAX_VOLUMES:]),
    )


def _addresses(bundle: Bundle, jobs: Sequence[Job], routes: Sequence[Route], edge: Document) -> Iterator[AppAddress]:
    """Yield the routes, and then the host ports of the active replica's jobs that have no route."""
    for route in routes:
        health = health_of(route)
        yield _address(public_address(route.document, edge), route.spec.job, health.reason if health.is_unready else "")
    routed = {route.spec.job for route in routes}
    role = bundle.status.active.role if bundle.status.active else ROLES[0]
    for job in jobs:
        if job.status.ports and job.spec.role == role and job.spec.entry not in routed:
            yield from (_address(address, job.spec.job_name) for address in job_addresses(to_wire(job)))


def _address(text: str, job: str, problem: str = "") -> AppAddress:
    is_url = text.startswith(("http://", "https://")) and " " not in text and "*" not in text
    return AppAddress(text, text if is_url else "", job, problem)


def _replicas(bundle: Bundle, jobs: Sequence[Job]) -> Iterator[Replica]:
    active = bundle.status.active
    if active is None or bundle.spec.replica_count == 1:
        return
    for role in ROLES:
        own = [job for job in jobs if job.spec.role == role and job.spec.active]
        yield Replica(
            role,
            role == active.role,
            sum(health_of(job).status == "True" for job in own),
            len(own),
            tuple(sorted({job.status.node for job in own if job.status.node})),
            tuple(sorted({job.status.zone for job in own if job.status.node and job.status.zone})),
            active.since,
            active.message if role == active.role else active.standby_problem,
        )


def _read_volumes(tx: Tx, names: Sequence[str], project: str) -> Iterator[AnyResource]:
    for name in names:
        with suppress(Corrupt):
            if (volume := resources.find(tx, Ref("volume", name, project))) is not None:
                yield volume
