"""The interface of a controller, and of the reader that it gets."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, ClassVar, Protocol, TypeVar

from rmctl.controllers.node_loss import Silence
from rmctl.controllers.placement_settings import Scheduling
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.placement import FleetView
from rmctl.resources.devices import Device
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node, NoSchedule
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.records.machine import SoldOut, TierCost
from rmctl.resources.records.move_slot import MoveSlot
from rmctl.resources.records.origin import Origin
from rmctl.resources.records.problem import Problem
from rmctl.resources.resource import Resource
from rmctl.resources.tier_catalog import TierCatalog

R = TypeVar("R", bound=Resource[Any, Any], contravariant=True)
V = TypeVar("V")


class Reader(Protocol):
    """The data that `observe` may read: one snapshot of the store, and a fleet view that is at least as new."""

    now: float
    server_started_at: float
    """When the server started, or its wall clock was last set. No silence is counted from before."""

    def find(self, ref: Ref) -> Resource[Any, Any] | None: ...
    def owned(self, uid: str, kind: str | None = None) -> Sequence[Resource[Any, Any]]:
        """Resources whose owner has this uid, by name."""
        ...

    def by_label(self, kind: str, key: str, value: str, project: str | None = None) -> Sequence[Resource[Any, Any]]: ...
    def origin(self, resource: Resource[Any, Any]) -> Origin:
        """How the current generation of the resource was written."""
        ...

    def pinned_images(self, uid: str, preferred: int | None) -> Sequence[ImagePin]:
        """The image digests in an owner's history: first those of the `preferred` generation, then the newest."""
        ...

    def allocations(
        self, *, uid: str | None = None, node: str | None = None, pool: str | None = None
    ) -> Sequence[Allocation]: ...
    def claimed_milli(self, pool: str) -> int:
        """The thousandths of a vCPU that are claimed on the nodes of the pool."""
        ...

    def instances(self, *, uid: str | None = None, node: str | None = None) -> Sequence[Instance]: ...
    def jobs_with_volumes_on(self, node: str) -> Sequence[Job]:
        """Includes stopped jobs. This scans all jobs."""
        ...

    def facts(self, node: str) -> NodeFacts | None: ...
    def devices(self, node: str) -> Sequence[Device]:
        """The devices as placement has them, in the order in which the node lists them."""
        ...

    def effects(self, uid: str) -> Sequence[EffectRecord]: ...
    def refusals(self, node: str, since: float) -> Sequence[EffectRecord]:
        """Starts that the node refused since then (unix seconds), oldest first, without those with an invalid spec."""
        ...

    def ended_at_once(self, node: str, since: float, within: float) -> Sequence[Instance]:
        """Instances that ended by themselves since then, within so many seconds of their start, and never ready."""
        ...

    def blocks(self, node: str) -> Sequence[NoSchedule]:
        """The reasons why a node takes no new jobs."""
        ...

    def nodes(self, pool: str | None) -> Sequence[Resource[Any, Any]]:
        """The nodes of a pool, or of all pools."""
        ...

    def node_services(self) -> Sequence[NodeService]: ...
    def silence_around(self, node: Node) -> Silence:
        """The other nodes of its pool that count towards a mass failure."""
        ...

    def has_secret(self, project: str, name: str, key: str) -> bool: ...
    def waiting_jobs(self, pool: str) -> int:
        """Jobs of the pool that wait for a place."""
        ...

    def unheard_nodes(self, pool: str) -> tuple[frozenset[str], bool]:
        """Open nodes whose agents have not connected since the server started, and whether those are all open nodes."""
        ...

    def line(self, pool: str, own: Ref) -> Sequence[Resource[Any, Any]]:
        """The waiting reservations of the pool, oldest first, without those that are paused, except `own`."""
        ...

    def move_slots(self, job: Job) -> Sequence[MoveSlot]:
        """The jobs of the same pool, and of the same bundle, that move or wait for their turn."""
        ...

    def preempting(self, pool: str) -> Sequence[Resource[Any, Any]]:
        """The reservations of the pool that ask others to make room for them, the oldest first."""
        ...

    def catalogs(self, pool: str) -> Mapping[str, TierCatalog]:
        """What the providers last reported about the pool's elastic tiers, by tier name."""
        ...

    def sold_out(self, pool: str) -> Sequence[SoldOut]:
        """Places that have no machine of some type at the moment."""
        ...

    def images_of(self, templates: Collection[str]) -> frozenset[str]:
        """The images of the templates with these names, in all projects."""
        ...

    def spent(self, pool: str) -> float:
        """The price per hour of the machines that were ordered for the pool."""
        ...

    def costs(self, pool: str) -> Mapping[str, TierCost]:
        """The same by tier."""
        ...

    def problems(self, project: str | None) -> Sequence[Problem]:
        """The problems of a project, or of all resources, the oldest first."""
        ...

    def scheduling(self) -> Scheduling:
        """The placement settings of the server."""
        ...

    def fleet(self) -> FleetView:
        """The shared view. Only controllers with `places = True` may read it."""
        ...


class Controller(Protocol[R, V]):
    """The policy of one kind. With `places` it gets `Facts.seen`, from which its decisions can be replayed."""

    kind: ClassVar[str]
    places: ClassVar[bool]

    def observe(self, resource: R, reader: Reader) -> V: ...
    def decide(self, resource: R, view: V, facts: Facts) -> Decision: ...
