"""Reads what the rollouts of a pool's tiers depend on: their instances, and the jobs that have crashed on them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from rmctl.controllers.cloud.instance_description import describe
from rmctl.controllers.cloud.launch_limits import image_of, machine_image
from rmctl.controllers.cloud.outdated import find_difference, settings_of
from rmctl.controllers.cloud.supply import NO_SUPPLY, Supply
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.runtime.watches import Watches
from rmctl.controllers.scheduling.backlog import is_unschedulable
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.controllers.workloads.retry_rules import find_proof
from rmctl.controllers.workloads.rollout.proof import ready_since
from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.durations import HOUR
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, LastExit, Refusal
from rmctl.resources.kinds.node import InstanceDescription, Node
from rmctl.resources.kinds.pool import Pool, Tier
from rmctl.resources.kinds.tier_rollout import PROVING_SECONDS, LastGoodSettings, TierRollout
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import ROLLOUT_HALTED
from rmctl.resources.records.exits import FAILURE_CAUSES
from rmctl.resources.values import IdentityCache
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

REMOVED = "removed"
"""The version of a tier that is no longer in the spec."""
_machine_image = IdentityCache(machine_image)


class Crash(NamedTuple):
    job: Job
    exit: LastExit


class Rejection(NamedTuple):
    job: Job
    refusal: Refusal


@dataclass(frozen=True)
class RolloutView:
    supply: Supply = NO_SUPPLY
    instances: Mapping[str, Node] = field(default_factory=dict)
    """The pool's cloud instances, except those that are being terminated."""
    outdated: frozenset[str] = frozenset()
    versions: Mapping[str, str] = field(default_factory=dict)
    """By tier. A tier is missing while its settings are not known."""
    crashes: Sequence[Crash] = ()
    """The last hour's crashes of services on those instances, oldest first."""
    jobs: Mapping[str, Job] = field(default_factory=dict)
    """By UID: the jobs that have crashed, and those that a rollout follows. After a tier's change, and during a
    halt, all of the pool's."""
    pinned: frozenset[str] = frozenset()
    """The abandoned instances with a job that could run nowhere else."""
    empty: frozenset[str] = frozenset()
    """The abandoned instances without jobs."""
    updating: frozenset[Ref] = frozenset()
    """The bundles of the crashed, rejected and arriving jobs that have a rollout of their own in progress."""
    arrivals: Sequence[Job] = ()
    """The jobs of unproven entries on new instances."""
    rejections: Sequence[Rejection] = ()
    """The starts that unused new instances have rejected for lack of a program."""
    stranded: Sequence[Job] = ()
    """During a halt, the pool's jobs that are unschedulable, or queued for capacity."""
    disposable: frozenset[str] = frozenset()
    """During a halt, the new instances without jobs, data, or any cordon but the halt's."""
    previous_settings: Mapping[str, LastGoodSettings] = field(default_factory=dict)
    """The `joinedSettings` of the tiers whose machine image has just changed."""
    never_ready: Sequence[tuple[Job, str]] = ()
    """The crashed and unready jobs that had not worked anywhere before, each with its instance."""
    with_working_image: frozenset[str] = frozenset()
    """If there are such jobs, the instances with a machine image on which some service is ready, and has been for five
    minutes."""


def _pool_in_rollout(tx: Tx, job: Job) -> list[Ref]:
    pool = resources.by_name(tx, Pool, job.spec.pool)
    return [pool.ref] if pool is not None and any(rollout.is_watching for rollout in rollouts_of(pool)) else []


def _is_failing(before: Job, after: Job) -> bool:
    last = after.status.last_exit
    if last is None or last.cause not in FAILURE_CAUSES or after.spec.runs_to_completion:
        return False
    return (last, after.status.phase) != (before.status.last_exit, before.status.phase)


WATCH = Watches(Job, _pool_in_rollout, on=("status",), when=_is_failing)


def rollouts_of(pool: Pool) -> tuple[TierRollout, ...]:
    return () if pool.status.improvement is None else pool.status.improvement.rollouts


def is_passive(pool: Pool) -> bool:
    return "outdated" not in pool.spec.disruption.improve


def continuing_rollouts(pool: Pool) -> tuple[TierRollout, ...]:
    """Enabling or disabling `outdated` starts each rollout over, unless it has halted."""
    passive = is_passive(pool)
    kept = (each for each in rollouts_of(pool) if each.is_passive == passive or each.halt is not None)
    return tuple(updated(rollout, is_passive=passive) for rollout in kept)


def observe(pool: Pool, reader: FleetReader) -> RolloutView:
    if is_passive(pool) and pool.spec.elastic_tier is None:
        return RolloutView()
    supply = Supply.of(reader, pool.name)
    rollouts = continuing_rollouts(pool)
    nodes = (node for node in reader.nodes(pool.name) if node.spec.provider != "agent")
    instances = {node.name: node for node in nodes if node.status.terminate is None}
    if is_passive(pool):
        outdated = set(_with_previous_image(pool, instances, supply))
    else:
        outdated = {name for name, node in instances.items() if find_difference(node, pool.spec, supply, reader.now)}
    versions = dict.fromkeys((node.spec.tier or "" for node in instances.values()), REMOVED)
    versions |= dict.fromkeys((rollout.tier for rollout in rollouts), REMOVED)
    for tier in (tier for tier in pool.spec.tiers if tier.scale_out == "elastic"):
        versions.pop(tier.name, None)
        if not supply.obstacle(tier):
            versions[tier.name] = _version_of(tier, supply)
    previous_settings = dict(_previous_settings(pool, supply))
    has_changed = any(versions.get(rollout.tier, rollout.version) != rollout.version for rollout in rollouts)
    has_changed = has_changed or bool(previous_settings)
    if not (outdated or has_changed or any(rollout.is_watching for rollout in rollouts)):
        return RolloutView(supply, instances, versions=versions)
    exits = [(row.uid, LastExit.of(row)) for row in reader.failed_instances(reader.now - HOUR) if row.node in instances]
    named = [each.job for rollout in rollouts for each in rollout.retried]
    named += [uid for rollout in rollouts if rollout.canary for uid in rollout.canary.jobs]
    jobs = {uid: job for uid in sorted({*named, *dict(exits)}) if (job := reader.job_by_uid(uid)) is not None}
    arrivals = [job for rollout in rollouts for job in _arrivals(rollout, reader)]
    rejections = [each for rollout in rollouts for each in _rejections(rollout, reader)]
    jobs |= {job.uid: job for job in arrivals}
    without_rollout = versions.keys() - {rollout.tier for rollout in rollouts}
    if has_changed or any(instances[name].spec.tier in without_rollout for name in outdated):
        jobs |= {job.uid: job for job in reader.list_all(Job) if job.spec.pool == pool.name}
    crashes = [
        Crash(jobs[uid], last)
        for uid, last in sorted(exits, key=lambda pair: pair[1].at)
        if last.cause in FAILURE_CAUSES and uid in jobs and not jobs[uid].spec.runs_to_completion
    ]
    suspects = outdated if has_changed else {name for rollout in rollouts for name in rollout.abandoned if jobs}
    pinned = frozenset(name for name in sorted(suspects) if _has_pinned_job(name, reader))
    empty = frozenset(name for name in suspects if all(each.service for each in reader.allocations(node=name)))
    owners = {job.belongs_to for job, _ in (*crashes, *rejections)} | {job.belongs_to for job in arrivals}
    bundles = (each for each in map(reader.find, owners) if isinstance(each, Bundle))
    updating = frozenset(bundle.ref for bundle in bundles if bundle.status.rollout.phase != "idle")
    view = RolloutView(
        supply, instances, frozenset(outdated), versions, crashes, jobs, pinned, empty, updating, arrivals, rejections
    )
    view = _with_never_ready(replace(view, previous_settings=previous_settings), pool, reader)
    return _with_halts(view, pool, reader)


def _previous_settings(pool: Pool, supply: Supply) -> Iterator[tuple[str, LastGoodSettings]]:
    for status in pool.status.tiers:
        tier = pool.spec.tier(status.name)
        if status.joined_settings is None or tier is None or tier.scale_out != "elastic" or supply.obstacle(tier):
            continue
        if image_in(status.joined_settings) != image_of(tier, supply):
            yield tier.name, status.joined_settings


def image_in(settings: LastGoodSettings) -> str:
    return machine_image(InstanceDescription.model_validate(settings.instance))


def has_image(node: Node, image: str) -> bool:
    return node.spec.instance is not None and _machine_image(node.spec.instance) == image


def _with_previous_image(pool: Pool, instances: Mapping[str, Node], supply: Supply) -> Iterator[str]:
    tiers = (tier for tier in pool.spec.tiers if tier.scale_out == "elastic" and not supply.obstacle(tier))
    images = {tier.name: image_of(tier, supply) for tier in tiers}
    for name, node in instances.items():
        current = images.get(node.spec.tier or "")
        if current and node.spec.instance is not None and _machine_image(node.spec.instance) != current:
            yield name


def _arrivals(rollout: TierRollout, reader: FleetReader) -> Iterator[Job]:
    """An entry may stay unproven for months, so this reads only the jobs of such entries' bundles."""
    bundles = {entry.rpartition("/")[0] for entry in rollout.unproven}
    for node in filter(None, map(reader.fleet().node, rollout.instances if bundles else ())):
        for owner in sorted(owner for owner in node.owners if owner.partition(".")[0] in bundles):
            project, _, name = owner.partition("/")
            job = reader.by_name(Job, name, project)
            if job is not None and is_active_service(job) and is_unproven(job, rollout):
                yield job


def _rejections(rollout: TierRollout, reader: FleetReader) -> Iterator[Rejection]:
    """Unused instances suffice: a job that the others reject goes on to a spare, or launches one."""
    nodes = filter(None, map(reader.fleet().node, rollout.instances if rollout.unproven else ()))
    for node in (node for node in nodes if not node.in_use):
        for job in reader.jobs_refused_by(node.name, reader.now - HOUR):
            for refusal in (each for each in job.status.refusals if each.node == node.name):
                if not (refusal.image or refusal.unshared or refusal.path or refusal.account):
                    yield Rejection(job, refusal)


def _with_never_ready(view: RolloutView, pool: Pool, reader: FleetReader) -> RolloutView:
    failing = [(job, job.status.node or "") for job in view.arrivals if job.status.started_at and not is_serving(job)]
    failing += [(job, last.node) for job, last in view.crashes]
    recorded = {entry for rollout in rollouts_of(pool) for entry in rollout.never_ready}
    jobs = {job.uid: job for job, _ in failing}
    uids = {uid for uid, job in jobs.items() if entry_of(job) in recorded or not _has_worked(job, reader)}
    never_ready = [(job, node) for job, node in failing if job.uid in uids]
    if not never_ready:
        return view
    images = {name: _machine_image(node.spec.instance) for name, node in view.instances.items() if node.spec.instance}
    services = (job for job in reader.list_all(Job) if job.spec.pool == pool.name and is_active_service(job))
    steady = (job for job in services if is_ready_since(job, reader.now - PROVING_SECONDS))
    working = {images.get(job.status.node or "") for job in steady}
    nodes = frozenset(name for name, image in images.items() if image in working)
    return replace(view, never_ready=never_ready, with_working_image=nodes)


def _has_worked(job: Job, reader: FleetReader) -> bool:
    """A job without a probe is briefly ready before every crash, so it takes a minute, or a new entry's first move."""
    proof = find_proof(job, reader)
    if proof is None:
        return job.status.moves_made > 0
    return proof == "thisVersion"


def _with_halts(view: RolloutView, pool: Pool, reader: FleetReader) -> RolloutView:
    names = [name for rollout in rollouts_of(pool) if rollout.halt is not None for name in rollout.instances]
    if not names:
        return view
    jobs = {job.uid: job for job in reader.list_all(Job) if job.spec.pool == pool.name}
    nodes = filter(None, map(reader.fleet().node, names))
    unused = (node.name for node in nodes if not node.in_use and set(node.no_schedule) <= {ROLLOUT_HALTED})
    return replace(
        view,
        jobs={**view.jobs, **jobs},
        stranded=[job for job in jobs.values() if _lacks_capacity(job) and not job.spec.node_service],
        disposable=frozenset(name for name in unused if not reader.data_on(name)),
    )


def _lacks_capacity(job: Job) -> bool:
    """Reopening an instance may only move an unschedulable job into the queue, which is no reason to close it again."""
    queue = job.status.queue
    return is_unschedulable(job) or (queue is not None and queue.limit is None)


def _version_of(tier: Tier, supply: Supply) -> str:
    """Prices, limits and tags do not count, since they cannot make an instance outdated."""
    settings = settings_of(describe(tier, supply.shapes(tier)[0], supply.catalog(tier)))
    types = sorted({*tier.instance_types, *(shape.instance_type for shape in tier.candidate_instance_types)})
    places = sorted({*tier.zones, *(tier.machine.subnets if tier.machine else ())})
    return fingerprint([settings, types, places, tier.kind, tier.region])[:16]


def _has_pinned_job(node: str, reader: FleetReader) -> bool:
    owners = (reader.find(each.owner) for each in reader.allocations(node=node) if not each.service)
    return any(isinstance(job, Job) and is_pinned(job) for job in owners)


def is_pinned(job: Job) -> bool:
    return bool(job.spec.node or job.data_node or job.spec.node_service)


def is_active_service(job: Job) -> bool:
    return job.spec.active and not (job.deleting or job.spec.runs_to_completion or job.spec.node_service)


def is_ready_since(job: Job, time: float) -> bool:
    since = ready_since(job.status)
    return is_serving(job) and since is not None and since <= time


def is_unproven(job: Job, rollout: TierRollout) -> bool:
    """A job that is newer than a completed rollout has never run on the old settings, whatever its name."""
    if rollout.completed_at is not None and job.created_at > rollout.completed_at:
        return False
    return entry_of(job) in rollout.unproven and entry_of(job) not in rollout.ignored


def entry_of(job: Job) -> str:
    return f"{job.project}/{job.spec.bundle}/{job.spec.entry}"
