"""Invariants of serving, which hold whatever the state of the spec: routes and failover follow the machines."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.kinds.bundle.failover import HELD_UNFIT_SECONDS
from rmctl.controllers.kinds.job.core.instances import wanted
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.route import Route
from rmctl.resources.names import job_display_name
from rmctl.store.notifications import ResourceDeleted, ResourceWritten
from tests.simulation.laws import Grace, Laws
from tests.simulation.traffic.failover_laws import active_role

if TYPE_CHECKING:
    from tests.simulation.world import World

ROUTE_LAG_SECONDS = 10.0
SWITCH_LAG_SECONDS = HELD_UNFIT_SECONDS + 10.0
"""The longest that a replica which has been ready may stay active while it is unfit, plus the time to notice."""


class ServingLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._routes: dict[str, Route] = {}
        self._unrouted, self._unswitched = Grace(world, ROUTE_LAG_SECONDS), Grace(world, SWITCH_LAG_SECONDS)

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=Route() as route):
                before, self._routes[route.uid] = self._routes.get(route.uid, route), route
                self.world.counts["changes of backends"] += before.spec.backends != route.spec.backends
            case ResourceDeleted(resource=Route() as route):
                del self._routes[route.uid]
            case _:
                pass

    def check(self) -> None:
        serving = list(self._serving())
        self._unrouted.observe(self._missing_backends(serving))
        self._unswitched.observe(self._missed_switches(serving))

    def _serving(self) -> Iterator[tuple[Job, str]]:
        """Yield each job whose current instance is ready on a connected machine, with that machine's name."""
        for process in self.world.processes():
            job, node = self.world.watcher.jobs.get(process.facts.uid), self.world.node(process.facts.node)
            if job is None or job.deleting or not job.spec.active or job.status.disruption is not None:
                continue
            if process.output.paused_by and self._is_target_out_of_reach(job):
                continue
            is_connected = node.connected_at is not None and node.link.open
            if is_connected and process.is_known_ready and process.facts.id == wanted(job.uid, job.status):
                yield job, node.name

    def _is_target_out_of_reach(self, job: Job) -> bool:
        """A paused instance answers no requests, and may not resume while its successor may have taken over."""
        move = job.status.move
        if move is None or not move.position_stored:
            return False
        target = self.world.find_node(move.target_node or "")
        return target is None or target.connected_at is None or not target.link.open

    def _missing_backends(self, serving: list[tuple[Job, str]]) -> Iterator[str]:
        for route in (route for route in self._routes.values() if not route.deleting):
            role = active_role(self.world.watcher.owners.get(route.owner or ""))
            listed = {(place.job, place.node) for place in route.spec.backends}
            for job, node in serving:
                is_backend = (job.owner, job.spec.role, job.spec.entry) == (route.owner, role, route.spec.job)
                if is_backend and (job_display_name(job.name), node) not in listed:
                    yield f"{job.ref} has been ready on {node}, but {route.ref} leads to {sorted(listed)}"

    def _missed_switches(self, serving: list[tuple[Job, str]]) -> Iterator[str]:
        """Judges the clear case: the standby is whole, and nothing of the active replica's `web` is in reach."""
        reachable = [process for process in self.world.processes() if self.world.node(process.facts.node).link.open]
        running = {process.facts.uid for process in reachable}
        available = {job.uid for job, _ in serving}
        for bundle in self.world.watcher.owners.values():
            if not isinstance(bundle, Bundle) or bundle.spec.failover is None or bundle.deleting:
                continue
            if bundle.status.active is None or "web" not in bundle.status.active.proven:
                continue
            jobs = [job for job in self.world.watcher.jobs.values() if job.owner == bundle.uid]
            active = [job for job in jobs if job.spec.role == active_role(bundle) and job.spec.entry == "web"]
            standby = [job for job in jobs if job.spec.role != active_role(bundle) and not job.spec.runs_to_completion]
            is_down = active and all(job.uid not in running and job.spec.active for job in active)
            if is_down and standby and all(job.uid in available for job in standby):
                yield f"the {active_role(bundle)} replica of {bundle.ref} has stayed active without a running `web`"
