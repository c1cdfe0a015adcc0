"""Finds the images that a loss would take with it: local builds, and those in a registry that the fleet serves."""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.resources.installation import is_loopback
from rmctl.resources.kinds.address import Address
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.route import Route
from rmctl.resources.names import Ref
from rmctl.resources.records.images import LOCAL_BUILDS, name_of, names_registry, registry_of, short_reference

REGISTRY_API = "/v2"
HTTP_PORTS = ("", "80", "443")


class ImageSources:
    """Tells which of the fleet's resources a pull goes through. Nothing is known about any other registry."""

    def __init__(self, reader: FleetReader, fleet: Fleet) -> None:
        self._reader = reader
        self._fleet = fleet
        self._paths: dict[str, frozenset[Ref]] = {}
        self._holders: dict[tuple[str | None, ...], list[str]] = {}

    def list_needed(self, job: Job) -> frozenset[Ref]:
        """Return the routes, addresses and nodes without any one of which the job's registry is unreachable."""
        if job.spec.image is None or not names_registry(job.spec.image):
            return frozenset()
        registry = registry_of(job.spec.image)
        if registry not in self._paths:
            self._paths[registry] = self._resolve(registry)
        return self._paths[registry]

    def may_lose(self, job: Job, lost: Collection[str], *, has_edge: bool) -> bool:
        """Return True if only a preview can tell whether the job's image outlasts the nodes."""
        needed = self.list_needed(job)
        if not needed:
            return is_local_build(job) and not self.has_copy(job, lost)
        nodes = {ref.name for ref in needed if ref.kind == "node"}
        nodes |= {place.node for route in self._routes if route.ref in needed for place in route.spec.backends}
        nodes |= {node for address in self._addresses if address.ref in needed for node in address.status.holders}
        return (has_edge or not nodes.isdisjoint(lost)) and not self.has_copy(job, lost)

    def has_copy(self, job: Job, lost: Collection[str]) -> bool:
        """Return True if another responsive node of the job's pool lists its image, or is running it."""
        key = (job.project, job.spec.bundle, job.spec.image, job.spec.image_digest, job.status.image_digest)
        if key not in self._holders:
            self._holders[key] = self._list_holders(job)
        return any(node not in lost for node in self._holders[key])

    def _list_holders(self, job: Job) -> list[str]:
        image = job.spec.image or ""
        digests = filter(None, (job.spec.image_digest, job.status.image_digest))
        names = {short_reference(image), *(f"{name_of(image)}@{digest}" for digest in digests)}
        siblings = self._reader.bundle_jobs(job.spec.bundle, job.project)
        users = (other for other in siblings if other.spec.image == image and other.status.phase == "running")
        running = {allocation.node for user in users for allocation in self._reader.allocations(uid=user.uid)}
        nodes = self._fleet.view.pool(job.spec.pool)
        holders = (node.name for node in nodes if node.name in running or not names.isdisjoint(node.images))
        return [name for name in holders if not self._fleet.nodes.by_name[name].status.is_unresponsive]

    def _resolve(self, registry: str) -> frozenset[Ref]:
        host, _, port = registry.lower().partition(":")
        if is_loopback(host):  # each node means itself
            return frozenset()
        routes = [route for route in self._routes if route.spec.host == host]
        if routes and port in HTTP_PORTS:
            matching = (route for route in routes if route.spec.prefix in ("", REGISTRY_API))
            longest = max(matching, key=lambda route: len(route.spec.prefix), default=None)
            return frozenset([longest.ref] if longest is not None and longest.spec.forwards_http else [])
        addresses = [address for address in self._addresses if address.spec.ip == host]
        nodes = [node for node in self._fleet.nodes.by_name.values() if host in (node.name, node.status.address)]
        needed = {address.ref for address in addresses}
        if len(nodes) == 1:
            needed.add(nodes[0].ref)
        if routes or any(address.status.user.startswith("edge/") for address in addresses):
            needed |= {route.ref for route in self._routes if route.spec.listen == f"{port}/tcp"}
        return frozenset(needed)

    @cached_property
    def _routes(self) -> list[Route]:
        return list(self._reader.list_all(Route))

    @cached_property
    def _addresses(self) -> list[Address]:
        return list(self._reader.list_all(Address))


def is_local_build(job: Job) -> bool:
    return (job.spec.image or "").startswith(LOCAL_BUILDS)


def describe_lost_image(job: Job) -> str:
    image = job.spec.image or ""
    if is_local_build(job):
        return f"no other node has its image, and {image} is in no registry"
    return f"no other node has its image, and the registry {registry_of(image)} would be down"
