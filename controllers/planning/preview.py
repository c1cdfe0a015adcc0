"""Asks the placer outside a pass: why a job waits, what would help, and where the jobs of a bundle would run."""

from __future__ import annotations

from dataclasses import dataclass, replace

from rmctl.controllers.disruption import is_serving
from rmctl.controllers.expansion import Expected, another_run
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.bundle.status import gave_up
from rmctl.controllers.kinds.job.placer import placement_request
from rmctl.controllers.kinds.job.reloading import changed_files
from rmctl.controllers.kinds.job.view import JobView, Sibling
from rmctl.controllers.machine_orders import Assignment, Provisioner
from rmctl.controllers.messages import missing_pool
from rmctl.controllers.placement_requests import Mate, request_for
from rmctl.controllers.planning.bundle_change import (
    BundleChange,
    change_warnings,
    keeps_running,
    read_change,
    release,
    stops_first,
)
from rmctl.controllers.planning.purchases import Advice, PlannedFleet
from rmctl.controllers.planning.reader import PlanReader
from rmctl.controllers.supply import Supply
from rmctl.placement import FleetView, Placed, Plan, PoolPolicy, Provision, Request, claim_for, plan
from rmctl.placement.explain.explanation import no_machines, own_ports, own_reservations
from rmctl.placement.explain.suggestions import Suggestion, would_fit
from rmctl.placement.explain.trace import Trace, drawn, sentence, trace, trace_of, tree
from rmctl.placement.filters import Rejection
from rmctl.placement.request import CAPABILITY_PREFIX
from rmctl.resources.cron import next_time
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import Schedule
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref
from rmctl.resources.records.images import short_reference
from rmctl.resources.records.local_times import listed, near
from rmctl.store.db.transaction import Tx

SHOWN_TIMES = 3
PLANNED = "planned"
"""The identity of an instance that is never launched."""


@dataclass(frozen=True)
class Explanation:
    """`nodes` are pairs of a node and its refusals or verdict. The placer has confirmed every entry of `would_fit`."""

    sentence: str
    nodes: tuple[tuple[str, str], ...]
    would_fit: tuple[Suggestion, ...]
    command: str | None = None
    """The first command that `would_fit` names."""
    rejections: tuple[Rejection, ...] = ()
    """The refused nodes, each with the first filter that refuses it."""


@dataclass(frozen=True)
class Preview:
    """Where one job would run now. `node` is None if it has no place; then `would_fit` lists what would help.

    `tree` is the trace as lines of text, if requested.
    """

    job: str
    node: str | None
    tier: str | None
    sentence: str
    answer: str = "unschedulable"
    """runs, completed, dropped, restarts, placed, provision, scheduled or unschedulable"""
    would_fit: tuple[str, ...] = ()
    tree: str = ""
    missing: tuple[str, ...] = ()
    """Required capabilities that no node and no instance type of the pool has."""
    reservation: str | None = None
    """The reservation whose capacity the job would use."""
    drawn: tuple[str, ...] = ()
    """The equally good nodes from which one is drawn at random, including `node`."""
    machine: str | None = None
    """The new machine on which it would run, by its name in `PlannedFleet.purchases`."""
    pulls: str = ""
    """The image that its node has to pull first."""
    times: tuple[float, ...] = ()
    """The next times of a job by the clock, in unix seconds."""
    reloads: tuple[str, ...] = ()
    """The changed files of a job that goes on running: they are written, and it gets a signal."""
    warnings: tuple[str, ...] = ()
    """How the change would disturb the running instance, or why it would wait. Each is a sentence about the job."""


def explain(tx: Tx, job: Job, fleet: Fleet, server_started_at: float) -> Explanation | None:
    """Ask the placer about this job now, as if it had no claims. None if its pool does not exist."""
    with fleet.planning():
        reader = FleetReader(tx, fleet, server_started_at)
        pool = reader.by_name(Pool, job.spec.pool)
        if pool is None:
            return None
        view = fleet.view.copy()
        for allocation in reader.allocations(uid=job.uid):
            view.drop_claim(allocation.id)
        mates = [
            Mate(other.ref, other.spec)
            for other in reader.bundle_jobs(job.spec.bundle, job.project)
            if other.uid != job.uid
        ]
    siblings = tuple(Sibling(mate.ref, mate) for mate in mates)
    request = placement_request(job, job.status, JobView(siblings=siblings), view, now=tx.now)
    provisioner = Provisioner(pool, reader.scheduling(), Supply.of(reader, pool.name)).for_job(job, job.status, tx.now)
    policy = provisioner.policy
    request, done, *_ = provisioner.assign(request, view, PLANNED, full=True)
    told = trace_of(done, request, view, policy)
    help_ = would_fit(request, view, policy) if told.outcome == "unschedulable" else ()
    command = next((suggestion.command for suggestion in help_ if suggestion.command), None)
    return Explanation(told.sentence, _nodes(told), help_, command, done.rejections)


def _nodes(told: Trace) -> tuple[tuple[str, str], ...]:
    return tuple((node.node, "; ".join(node.refusals) or node.verdict) for node in told.nodes)


def _suggested(suggestion: Suggestion) -> str:
    return f"{suggestion.text}: {suggestion.command}" if suggestion.command else suggestion.text


def preview(
    tx: Tx, bundle: Bundle, fleet: Fleet, planned: PlannedFleet, *, traced: bool = False
) -> tuple[Preview, ...]:
    """Place the jobs one after the other on `planned`, which they fill up. Unchanged jobs keep their place.

    `planned` is from `fleet_after`. Jobs that the rollout restarts last keep their claims until the others are placed.
    """
    reader = PlanReader(tx, fleet)
    change = read_change(reader, bundle)
    active = [made for made in change.expected if _active(change, made)]
    last = [made for made in active if made.key.wire in change.held]
    placed = {
        made.key: _placed(reader, bundle, made, change, planned, traced=traced)
        for made in active
        if made.key.wire not in change.held
    }
    for made in last:
        release(reader, change.jobs[made.key.wire], planned.view)
    placed |= {made.key: _placed(reader, bundle, made, change, planned, traced=traced) for made in last}
    return tuple(
        replace(placed[made.key], warnings=(*placed[made.key].warnings, *change_warnings(bundle, change, made)))
        for made in active
    )


def _active(change: BundleChange, made: Expected) -> bool:
    """Whether the job should run. `rmctl start` and `rmctl stop` keep their effect on an existing job."""
    if made.spec.schedule is not None and not made.spec.by_clock:
        return False
    job = change.jobs.get(made.key.wire)
    return made.spec.active if job is None else job.spec.active


def _placed(
    reader: FleetReader,
    bundle: Bundle,
    made: Expected,
    change: BundleChange,
    planned: PlannedFleet,
    *,
    traced: bool,
) -> Preview:
    view = planned.view
    ref = Ref("job", made.key.wire, bundle.project)
    name = made.key.people
    pool = reader.by_name(Pool, made.spec.pool)
    if pool is None:
        return Preview(name, None, None, missing_pool(made.spec.pool, "bundle"))
    others = [Mate(Ref("job", o.key.wire, bundle.project), o.spec) for o in change.expected if o.key != made.key]
    job = change.jobs.get(made.key.wire)
    changed = change.restarts(made)
    provisioner = _provisioner(pool, None if changed else job, planned, reader)
    policy = provisioner.policy
    own = {claim.id: claim.node for claim in reader.allocations(uid=job.uid)} if job is not None else {}
    if job is not None and changed:
        release(reader, job, view)
    data_node = None if job is None else job.status.data_node
    request = request_for(ref, made.spec, others, view, now=reader.now, pin=data_node)
    told = ""
    if traced:  # the claims that the job has now do not count
        with view.without(own) as seen:
            told = tree(trace(request, seen, policy))
    if made.spec.by_clock:
        with view.without(own) as seen:
            return _scheduled(name, made.spec, job, pool, plan(request, seen, policy), now=reader.now, tree=told)
    if job is not None and not changed and job.status.phase == "completed":
        return Preview(name, None, None, "has completed", "completed", tree=told)
    if job is not None and not changed and gave_up(bundle, job):
        return Preview(
            name, None, None, "is given up until it is restarted or its bundle changes", "dropped", tree=told
        )
    if job is not None and own and not changed:
        return replace(_unchanged(job, made, change, view, min(own.values())), tree=told)
    other_image = bool(own and changed and job and made.spec.image and job.spec.image != made.spec.image)
    home = job.status.node if job is not None and is_serving(job) else None
    overlaps = home is not None and made.spec.migration_strategy == "overlap" and not made.spec.runs_to_completion
    may_overlap = overlaps and not made.spec.co_locate_with
    assignment = _assign_elsewhere(request, view, provisioner, home) if may_overlap and home else None
    warnings = (stops_first(made.spec),) if overlaps and assignment is None else ()
    preferred = min(own.values()) if other_image else None
    _, done, found, machine = assignment or _assign_preferring(request, view, provisioner, preferred)
    if found is not None and machine is not None:
        found = found._replace(node=planned.add(pool, machine, reader).name)
    match found:
        case Placed(node=chosen, tier=tier, devices=atoms, inside=inside):
            view.put_claim(claim_for(request, chosen, f"preview/{made.key.wire}", atoms, inside))
            if chosen in planned.purchases:
                said = planned.purchases[chosen].add(name)
                return Preview(name, None, tier, said, "provision", tree=told, machine=chosen, warnings=warnings)
            answer = "restarts" if own else "placed"
            within = inside.name if inside is not None else None
            lots = drawn(done, policy.ranking)
            held = view.node(chosen)
            image = made.spec.image or ""
            pulls = image if image and held is not None and short_reference(image) not in held.images else ""
            return Preview(
                name,
                chosen,
                tier,
                sentence(done),
                answer,
                tree=told,
                reservation=within,
                drawn=lots,
                pulls=pulls,
                warnings=warnings,
            )
        case _:
            said, help_, missing = _advice(request, policy, planned, is_new=job is None)
            warnings = () if home is None or made.spec.runs_to_completion else (keeps_running(home),)
            return Preview(
                name, None, None, sentence(done) + said, would_fit=help_, tree=told, missing=missing, warnings=warnings
            )


def _provisioner(pool: Pool, job: Job | None, planned: PlannedFleet, reader: FleetReader) -> Provisioner:
    """`job` is None for a new or changed job, which has no history."""
    provisioner = Provisioner(pool, reader.scheduling(), planned.supply(pool.name, reader))
    return provisioner if job is None else provisioner.for_job(job, job.status, reader.now)


def _unchanged(job: Job, made: Expected, change: BundleChange, view: FleetView, current: str) -> Preview:
    """A job that stays on its `current` node."""
    name, node = made.key.people, view.node(current)
    tier = node.tier if node else None
    if change.restarts_in_place(job):
        return Preview(name, current, tier, "the addresses that it uses would change", "restarts")
    files = changed_files(job.spec, made.spec)
    said = f"would reload ({made.spec.reload_signal}): {', '.join(files)}" if files else f"runs on {current}"
    return Preview(name, current, tier, said, "runs", reloads=files)


def _assign_elsewhere(request: Request, view: FleetView, provisioner: Provisioner, home: str) -> Assignment | None:
    """For an instance that overlaps with the old one; None if no other node fits."""
    elsewhere = replace(request, excluded={**request.excluded, home: "it runs the old instance"})
    assignment = provisioner.assign(elsewhere, view, PLANNED, full=True)
    return None if assignment.placed is None else assignment


def _assign_preferring(request: Request, view: FleetView, provisioner: Provisioner, node: str | None) -> Assignment:
    if node is not None:
        there = provisioner.assign(replace(request, pin=request.pin or node), view, PLANNED, full=True)
        if there.placed is not None:
            return there
    return provisioner.assign(request, view, PLANNED, full=True)


def _advice(request: Request, policy: PoolPolicy, planned: PlannedFleet, *, is_new: bool) -> Advice:
    """For an unschedulable job: the rest of its sentence, what would help, and the missing capabilities.

    Finding it takes several trial placements, so new jobs that differ only in their names share the result.
    """
    view = planned.view
    is_anonymous = is_new and not policy.plugins and not view.held_for(request.holders)
    members, peers = request.members | {request.owner}, request.peers | {request.owner}
    nameless = replace(request, owner="", job="", holders=frozenset(), members=members, peers=peers)
    question = (nameless, policy) if is_anonymous else None
    if question is not None and planned.advice is not None and planned.advice[:2] == (view.revision, question):
        return planned.advice[2]
    help_ = tuple(map(_suggested, would_fit(request, view, policy)))
    said = own_ports(request, view) + own_reservations(request, view, policy) + no_machines(request, view, policy)
    planned.advice = (view.revision, question, (said, help_, _missing(request, view, policy)))
    return planned.advice[2]


def _scheduled(name: str, spec: JobSpec, job: Job | None, pool: Pool, found: Plan, *, now: float, tree: str) -> Preview:
    """The next times of a job by the clock, and whether it would have a place now. It takes up no capacity until then.

    `node` is set if it would: older clients take a job without a node for one that cannot be placed.
    """
    schedule, after, times = spec.schedule, max(now, spec.start_date_time or 0.0), []
    assert schedule is not None
    for _ in range(SHOWN_TIMES):
        after = next_time(schedule.cron, schedule.time_zone, after)
        times.append(after)
    goes = job is not None and job.status.schedule is not None and job.status.schedule.run is not None
    if job is not None and goes and another_run(job.spec, spec):
        when = f"changes from the next run on ({near(times[0], now, schedule.time_zone)})"
    else:
        when = f"runs at {listed(times, schedule.time_zone)}"
    shown = Preview(name, None, None, f"{when}; has no place now: {sentence(found)}", tree=tree, times=tuple(times))
    match found.answer:
        case Placed(node=node, tier=tier):
            words = f"{when}; would fit on {node} now"
            return replace(shown, node=node, tier=tier, sentence=words, answer="scheduled")
        case Provision(tier=tier):
            words = f"{when}; would get a new machine now{_too_late(schedule, pool, tier)}"
            return replace(shown, tier=tier, sentence=words, answer="scheduled")
        case _:
            return shown


def _too_late(schedule: Schedule, pool: Pool, name: str) -> str:
    """A warning if a machine may come after the run was given up; empty otherwise."""
    tier = pool.spec.tier(name)
    if tier is None or schedule.start_within_seconds >= tier.provision_timeout_seconds:
        return ""
    longest = format_duration(tier.provision_timeout_seconds)
    return f"; that may take {longest}, but startWithinSeconds is {schedule.start_within_seconds:g}"


def _missing(request: Request, view: FleetView, policy: PoolPolicy) -> tuple[str, ...]:
    offered = {key for node in view.pool(request.pool) for key in node.labels}
    offered |= {key for tier in policy.tiers for shape in tier.shapes for key in shape.labels}
    wanted = [key for key in request.labels if key.startswith(CAPABILITY_PREFIX)]
    return tuple(sorted(key.removeprefix(CAPABILITY_PREFIX) for key in wanted if key not in offered))
