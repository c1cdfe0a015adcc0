"""Predicts what an action does to jobs, by running the controllers on the dry run of its API call."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple, TypeVar

from starlette.requests import Request

from rmctl.api.http import messages
from rmctl.api.http.pages.target import ActionTarget
from rmctl.api.http.sandboxes import copy_fleet, open_sandbox
from rmctl.api.http.services import Caller
from rmctl.api.http.threads import around_writes
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.sandbox import Sandbox
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.protection import protection_of
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import Ref, job_display_name, job_ref
from rmctl.resources.status.health import health_of
from rmctl.store import resources
from rmctl.store.capacity import ledger, volumes
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft
from rmctl.store.errors import Corrupt
from rmctl.store.resource_rows import AnyResource

T = TypeVar("T")
INCOMPLETE = "This preview is incomplete: {}."


class JobFate(NamedTuple):
    """A job before the action, and once the controllers have settled. `after` is None if it will be deleted."""

    before: Job
    after: Job | None
    is_address_user: bool = False
    """Whether the job is affected only because it uses the address of one of the target's jobs."""

    @property
    def starts(self) -> bool:
        """Whether the job gets a new instance."""
        if self.after is None or self.after.status.phase != "running":
            return False
        return self.after.status.instance_id != self.before.status.instance_id

    @property
    def is_affected(self) -> bool:
        after = self.after
        if after is None or self.starts:
            return True
        return is_serving(after) != is_serving(self.before) or after.status.deferred != self.before.status.deferred

    def describe(self) -> str:
        if self.after is None:
            return "will be deleted"
        before, after = self.before.status, self.after.status
        if self.starts and after.node == before.node and before.phase == "running":
            return "will be restarted"
        if self.starts:
            return f"will start on {after.node}"
        if after.deferred is not None:
            return f"will wait: {after.deferred.message}"
        if is_serving(self.after):
            return f"keeps running on {after.node}"
        return f"will not be ready: it {health_of(self.after).message}"


class ActionForecast(NamedTuple):
    """An action's consequences. It is empty on a server that runs no controllers."""

    jobs: tuple[JobFate, ...] = ()
    """The target's jobs, and then the jobs that restart because they use the addresses of those."""
    before: tuple[AnyResource, ...] = ()
    """The target, and the resources that go with it: a bundle's routes, a node's volumes, or a volume's node."""
    after: Mapping[Ref, AnyResource] = {}
    warnings: tuple[str, ...] = ()


async def forecast(
    request: Request, target: ActionTarget, dry_run: Callable[[], Awaitable[T]]
) -> tuple[T, ActionForecast]:
    """Make an API call that must be a dry run, and return its result with its consequences."""
    result = ActionForecast()

    def predict(write: Callable[[Tx], object], tx: Tx) -> object:
        nonlocal result
        if not isinstance(tx, Draft):  # the audit entry of a denied call
            return write(tx)
        fleet = copy_fleet(tx, request.app.state.services)
        written = write(tx)
        if fleet is None:
            return written
        try:
            subjects = _list_subjects(tx.snapshot, resources.get(tx.snapshot, target.ref))
            with open_sandbox(tx, fleet) as sandbox:
                result = _settle(sandbox, subjects, messages.caller(request))
        except Corrupt:  # a damaged row must not prevent recovery from an incident
            result = ActionForecast(warnings=(INCOMPLETE.format("a job or volume is unreadable"),))
        return written

    with around_writes(predict):
        return await dry_run(), result


def _list_subjects(tx: Tx, resource: AnyResource) -> list[AnyResource]:
    """Return the resource, followed by the jobs and other resources that go with it."""
    subjects = [resource, *resources.children(tx, resource.uid)]
    refs: set[Ref] = set()
    if isinstance(resource, Node):
        subjects += (volume for volume in volumes.list_on(tx, resource.name) if volume.node == resource.name)
        allocations = ledger.list_allocations(tx, node=resource.name)
        refs |= {each.owner for each in allocations if each.owner.kind == "job" and not each.service}
    if isinstance(resource, Volume) and resource.node is not None:
        refs.add(Ref("node", resource.node))
    for volume in (subject for subject in subjects if isinstance(subject, Volume)):
        refs |= {job_ref(name, volume.project) for name in volume.status.users}
    return [*subjects, *filter(None, (resources.find(tx, ref) for ref in sorted(refs)))]


def _settle(sandbox: Sandbox, subjects: Sequence[AnyResource], caller: Caller) -> ActionForecast:
    first_seen: dict[Ref, AnyResource] = {}
    sandbox.on_reconcile.append(lambda reconcile: _note(first_seen, reconcile.resource))
    nodes = sorted({job.status.node for job in subjects if isinstance(job, Job) and job.status.node})
    drains = (Ref("drain", node) for node in nodes)  # one may be waiting for these jobs, and would only poll
    sandbox.enqueue([*(subject.ref for subject in subjects), *drains])
    sandbox.settle(until=sandbox.read(partial(_find_end_of_protection, subjects)) - 1)
    others = [job for job in first_seen.values() if isinstance(job, Job) and caller.can_access(job.project)]
    result = sandbox.read(partial(_read, subjects, others))
    if sandbox.problem:
        return result._replace(warnings=(INCOMPLETE.format(sandbox.problem),))
    return result


def _find_end_of_protection(subjects: Sequence[AnyResource], reader: FleetReader) -> float:
    """The forecast stops short of this time, so that a protected job is shown as waiting, not as restarted."""
    refs = {ref for job in subjects if isinstance(job, Job) for ref in (job.ref, job.belongs_to)}
    protections = filter(None, map(protection_of, filter(None, map(reader.find, refs))))
    return min((each.until for each in protections if each.until > reader.now), default=math.inf)


def _note(first_seen: dict[Ref, AnyResource], resource: AnyResource) -> None:
    first_seen.setdefault(resource.ref, resource)


def _read(subjects: Sequence[AnyResource], others: Sequence[Job], reader: FleetReader) -> ActionForecast:
    jobs = [subject for subject in subjects if isinstance(subject, Job)]
    fates = (*(_fate(job, reader) for job in jobs), *_address_users(jobs, others, reader))
    before = tuple(subject for subject in subjects if not isinstance(subject, Job))
    after = {subject.ref: settled for subject in before if (settled := reader.find(subject.ref)) is not None}
    return ActionForecast(fates, before, after)


def _fate(job: Job, reader: FleetReader) -> JobFate:
    return JobFate(job, reader.by_name(Job, job.name, job.project))


def _address_users(jobs: Sequence[Job], others: Sequence[Job], reader: FleetReader) -> Iterator[JobFate]:
    """The sandbox also carries on with unrelated changes, so other jobs count only if they refer to one of these."""
    names = {(job.project, job_display_name(job.name)) for job in jobs}
    for other in sorted(others, key=lambda job: job.ref):
        used = {(other.project, place.job) for places in other.spec.peers.values() for place in places}
        is_listed = (other.project, job_display_name(other.name)) in names
        if not is_listed and used & names and (fate := _fate(other, reader)).starts:
            yield fate._replace(is_address_user=True)
