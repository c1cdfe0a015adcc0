"""A route that moves to another port or bundle keeps its old target until the edge has connected to the new one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.route import BackendCheck, Route, RouteSpec
from rmctl.resources.names import Ref, bundle_of, job_ref, route_name

STALL_SECONDS = 60.0


@dataclass(frozen=True)
class Handovers:
    """The routes that are changing bundles. The new bundle takes one over, with the jobs that it leads to."""

    incoming: Sequence[Route] = ()
    outgoing: frozenset[str] = frozenset()
    """The names of the routes that another bundle has yet to take over."""
    successors: Sequence[Ref] = ()
    """The bundles that will do so when they are next reconciled. Until then, nothing updates those routes."""
    former_jobs: Sequence[Job] = ()
    """The jobs of other bundles that the routes still lead to, or may return to."""
    withheld: Sequence[Route] = ()
    """The routes that the bundle claims, but that their former bundle has taken back."""


class PortMove(NamedTuple):
    """A route's former `port`, with its `port_index`, and each job's check of the new one."""

    port: int | None
    port_index: int
    trials: Mapping[str, BackendCheck]

    def has_moved(self, job: str) -> bool:
        return job in self.trials and self.trials[job].state == "Reached"


class Wait(NamedTuple):
    """Why a move is not complete."""

    message: str
    stalls_at: float
    is_failure: bool = False
    """Whether it stalls the bundle even while that is not ready for another reason."""


def read_handovers(bundle: Bundle, own: Sequence[Route], reader: FleetReader) -> Handovers:
    claimed = {route_name(route.claim) for entry in bundle.spec.jobs for route in entry.routes}
    found = (reader.by_name(Route, name, bundle.project) for name in sorted(claimed - {route.name for route in own}))
    foreign = [route for route in found if route and not route.deleting]
    incoming = [
        route
        for route in foreign
        if route.spec.may_return_to(bundle.name) or _claimants(route, reader) == [bundle.name]
    ]
    withheld = [route for route in foreign if route not in incoming]
    outgoing = {route.name: to for route in own if route.name not in claimed and (to := _claimants(route, reader))}
    successors = sorted({Ref("bundle", names[0], bundle.project) for names in outgoing.values() if len(names) == 1})
    listed = {job for route in (*own, *incoming) for job in route.spec.possible_jobs}
    names = list_foreign_backends(listed, bundle.name)
    jobs = (reader.by_name(Job, job_ref(name).name, bundle.project) for name in sorted(names))
    return Handovers(incoming, frozenset(outgoing), successors, [job for job in jobs if job is not None], withheld)


def _claimants(route: Route, reader: FleetReader) -> list[str]:
    return [ref.name for ref in reader.claimants(("route", route.spec.claim)) if ref.project == route.project]


def list_foreign_backends(jobs: Iterable[str], bundle: str) -> list[str]:
    return [job for job in jobs if bundle_of(job_ref(job)).name != bundle]


def wait_for_withheld(route: Route) -> Wait:
    holder = Ref("bundle", route.spec.bundle, route.project)
    message = f"{route.spec.claim} belongs to {holder}, which claims it too. Remove the route from one of the two"
    return Wait(message, 0.0, is_failure=True)


def list_edge_waits(route: RouteSpec) -> Iterator[Wait]:
    checks, kept = route.port_trials, "keeps its old port"
    if not checks and (former := list_foreign_backends((place.job for place in route.backends), route.bundle)):
        checks, kept = route.checks, f"still leads to {bundle_of(job_ref(former[0]))}"
    for job, check in checks.items():
        if check.state not in ("NotReady", "Reached"):
            yield Wait(f"{route.claim} {kept}: {job} is running, but {check.problem}", check.since + STALL_SECONDS)


def with_wait(conditions: Sequence[Condition], wait: Wait | None, now: float) -> tuple[Condition, ...]:
    """Any other problem comes first. In particular, a rollout may be about to replace the job."""
    ready, *others = conditions
    if wait is None:
        return tuple(conditions)
    if ready.status != "True":
        if wait.is_failure and now >= wait.stalls_at and all(other.type != "Stalled" for other in others):
            return (*conditions, condition("Stalled", True, "RolloutFailed", wait.message))
        return tuple(conditions)
    if now < wait.stalls_at:
        return (condition("Ready", False, "RollingOut", wait.message), *others)
    stalled = condition("Stalled", True, "RolloutFailed", wait.message)
    others = [other for other in others if other.type != "Stalled"]
    return (condition("Ready", False, "RolloutFailed", wait.message), *others, stalled)
