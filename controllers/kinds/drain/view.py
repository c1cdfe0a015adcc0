"""The data that a pass over a drain reads."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from rmctl.controllers.disruption import Budget
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.drain.jobs import JobSeen
from rmctl.controllers.kinds.drain.places import Plans
from rmctl.controllers.machine_orders import Provisioner
from rmctl.controllers.machine_requests import TERMINATE
from rmctl.controllers.placement_requests import Mate
from rmctl.controllers.supply import Supply
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import ROLES, Ref, job_key, job_ref
from rmctl.resources.records.allocation import DRAINING


@dataclass(frozen=True)
class DrainView:
    node: Node | None = None
    pool: Pool | None = None
    jobs: Sequence[JobSeen] = ()
    """Those that are on the node, and those that were when the drain began, in the order of their bundles."""
    reservations: Sequence[Reservation] = ()
    """Those with capacity on the node."""
    plans: Plans = field(default_factory=Plans)
    refusal: str = ""
    """Why the provider refuses to terminate the machine."""
    served: bool = False
    """Node services run there, which no drain moves."""
    closed: bool = True
    """The node still takes no jobs because of a drain."""


def keeps_machine(drain: Drain, node: Node | None) -> bool:
    """Whether the machine is not terminated once it is empty: it registered itself, or the drain says so."""
    return drain.spec.when_empty == "keep" or node is None or node.spec.provider == "agent"


def observe(drain: Drain, reader: FleetReader) -> DrainView:
    node = reader.by_name(Node, drain.spec.node)
    claims = reader.allocations(node=drain.spec.node)
    owners = {claim.owner for claim in claims if not claim.service}
    here = {ref for ref in owners if ref.kind == "job"}
    known = {job_ref(one.job_id, one.project) for one in drain.status.jobs}
    jobs = see_jobs(here, known, reader)
    reservations = [reader.find(ref) for ref in sorted(owners) if ref.kind == "reservation"]
    return DrainView(
        node=node,
        pool=None if node is None else reader.by_name(Pool, node.spec.pool),
        jobs=jobs,
        reservations=tuple(found for found in reservations if isinstance(found, Reservation)),
        plans=read_plans([seen.job for seen in jobs if seen.job is not None and seen.here], reader),
        refusal="" if node is None else _refusal(node, reader),
        served=any(claim.service for claim in claims),
        closed=any(row.reason == DRAINING for row in reader.blocks(drain.spec.node)),
    )


def see_jobs(here: Collection[Ref], left: Collection[Ref], reader: FleetReader) -> tuple[JobSeen, ...]:
    """The jobs on a node and those that have left it. Each bundle is read once."""
    jobs = {ref: job for ref in {*here, *left} if isinstance(job := reader.find(ref), Job)}
    names = {(job.project, job.spec.bundle) for job in jobs.values()}
    bundles = {(project, name): reader.by_name(Bundle, name, project) for project, name in names}
    members = {(project, name): reader.bundle_jobs(name, project) for project, name in names}

    def see(ref: Ref) -> JobSeen:
        job = jobs.get(ref)
        if job is None:
            return JobSeen(ref, here=ref in here)
        if ref not in here:
            return JobSeen(ref, job, here=False, migrations=reader.migrations(job))
        bundle = (job.project, job.spec.bundle)
        keys = (key for _, key in job.spec.secret_keys())
        return JobSeen(
            ref,
            job,
            migrations=reader.migrations(job),
            siblings=[other for other in members[bundle] if other.uid != job.uid],
            budget=Budget.of(bundles[bundle]),
            missing_secret=next((key for key in keys if not reader.has_secret(job.project, key.secret, key.key)), None),
        )

    return _in_order(map(see, {*here, *left}), bundles)


def _in_order(jobs: Iterable[JobSeen], bundles: Mapping[tuple[str, str], Bundle | None]) -> tuple[JobSeen, ...]:
    """By project, bundle and role, and within a copy in the order of the bundle's `jobs`."""
    order = {
        name: [member for entry in bundle.spec.jobs for member in entry.members]
        for name, bundle in bundles.items()
        if bundle is not None
    }

    def place(seen: JobSeen) -> tuple[str, str, int, int, str]:
        key = job_key(seen.ref.name)
        if key is None:
            return (seen.ref.project, seen.ref.name, 0, 0, "")
        names = order.get((seen.ref.project, key.bundle), [])
        at = names.index(key.job) if key.job in names else len(names)
        return (seen.ref.project, key.bundle, ROLES.index(key.role), at, key.job)

    return tuple(sorted(jobs, key=place))


def read_plans(jobs: Iterable[Job], reader: FleetReader) -> Plans:
    """The data to plan these jobs with."""
    listed = list(jobs)
    pools = {name: reader.by_name(Pool, name) for name in sorted({job.spec.pool for job in listed})}
    bundles = {(job.project, job.spec.bundle) for job in listed}
    return Plans(
        fleet=reader.fleet(),
        provisioners={
            name: Provisioner(pool, reader.scheduling(), Supply.of(reader, name))
            for name, pool in pools.items()
            if pool is not None
        },
        mates={(project, bundle): _mates(project, bundle, reader) for project, bundle in sorted(bundles)},
    )


def _mates(project: str, bundle: str, reader: FleetReader) -> tuple[Mate, ...]:
    return tuple(Mate(job.ref, job.spec) for job in reader.bundle_jobs(bundle, project))


def _refusal(node: Node, reader: FleetReader) -> str:
    if node.status.terminate is None:
        return ""
    rejected = (one for one in reader.effects(node.uid) if one.kind == TERMINATE and one.state == "rejected")
    return next((one.error or one.code or "no reason given" for one in rejected), "")
