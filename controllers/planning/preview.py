"""Runs the placer outside a reconcile, to explain why a job is pending and preview where a bundle would run."""

from __future__ import annotations

from dataclasses import dataclass, replace

from rmctl.controllers.cloud.launch_limits import unbounded_array_tiers
from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.bundle.status import has_failed
from rmctl.controllers.kinds.job.conversions import placement_request
from rmctl.controllers.kinds.job.reloading import changed_files
from rmctl.controllers.kinds.job.view import JobView, Sibling
from rmctl.controllers.messages import counted, missing_pool
from rmctl.controllers.planning import array_preview
from rmctl.controllers.planning.bundle_change import BundleChange, keeps_running, read_change, release
from rmctl.controllers.planning.dependency_preview import allocations_of, describe_waits, ended_entries
from rmctl.controllers.planning.gang_preview import NOT_PLACED, book_other_members, choose_nodes, partial_gangs
from rmctl.controllers.planning.planned_fleet import Advice, PlannedFleet
from rmctl.controllers.planning.queue_position import describe_holds, describe_position, suggest_backfill
from rmctl.controllers.planning.queue_preview import check_gang, check_job, job_turn
from rmctl.controllers.planning.reader import PlanReader
from rmctl.controllers.scheduling.backlog import is_unschedulable
from rmctl.controllers.scheduling.placement_requests import SiblingSpec, request_for
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.schedule import Ask, Granted, NoFit, schedule
from rmctl.controllers.workloads.disruption import is_serving
from rmctl.controllers.workloads.expansion import ExpectedJob, needs_new_instance
from rmctl.placement import FleetView, Placed, Plan, PoolPolicy, Provision, Request, claim_for, plan
from rmctl.placement.explain.explanation import launch_blocked_clause, port_conflict_clause, reservation_clause
from rmctl.placement.explain.suggestions import Suggestion, would_fit
from rmctl.placement.explain.trace import Trace, describe_plan, format_trace, random_candidates, trace, trace_of
from rmctl.placement.filters import Rejection
from rmctl.placement.request import CAPABILITY_PREFIX
from rmctl.placement.usage import demand_of
from rmctl.resources.commands import Name, command, quoted
from rmctl.resources.cron import next_time
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import Schedule
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref
from rmctl.resources.records.images import short_reference
from rmctl.resources.records.local_times import format_local_time, format_local_times
from rmctl.store.db.transaction import Tx

SHOWN_TIMES = 3
PLANNED = "planned"
"""The placeholder identity for instances that are only previewed, never launched."""


@dataclass(frozen=True)
class Explanation:
    """Why a job can or cannot be placed.

    `nodes` pairs each node with the reasons it was rejected or, if there are none, with its verdict. `would_fit` lists
    changes that would make the job schedulable, each verified by a trial placement.
    """

    message: str
    nodes: tuple[tuple[str, str], ...]
    would_fit: tuple[Suggestion, ...]
    command: str | None = None
    """The first command suggested in `would_fit`."""
    rejections: tuple[Rejection, ...] = ()
    """The rejected nodes, each with the first filter that rejected it."""
    position: str = ""
    """For a queued job, its position in the queue and what it is waiting for."""


@dataclass(frozen=True)
class Preview:
    """Where a job would run now. If it is unschedulable, `node` is None and `would_fit` lists possible fixes.

    `tree` is the rendered placement trace, if one was requested.
    """

    job: str
    node: str | None
    tier: str | None
    message: str
    outcome: str = "unschedulable"
    """One of runs, completed, dropped, restarts, placed, provision, scheduled, queued or unschedulable."""
    would_fit: tuple[str, ...] = ()
    tree: str = ""
    missing: tuple[str, ...] = ()
    """Required capabilities that none of the pool's nodes or instance types provides."""
    reservation: str | None = None
    """The reservation whose capacity the job would use."""
    drawn: tuple[str, ...] = ()
    """The equally ranked nodes, including `node`, from which the placer picks at random."""
    machine: str | None = None
    """The placeholder name of the new instance that the job would run on, if one would be launched."""
    pulls: str = ""
    """The image that the node must pull first."""
    times: tuple[float, ...] = ()
    """A cron job's next run times, as Unix times."""
    reloads: tuple[str, ...] = ()
    """The changed files, if the job would keep running and be signalled to reload them."""
    waits_for: str = ""
    """The `after` dependencies and the reservation that the job would wait for before it is placed."""
    tasks: str = ""
    """For an array, how many tasks it would run, and how many of them concurrently."""
    warnings: tuple[str, ...] = ()
    """What would happen to a running job that does not fit. Each warning is worded to follow the job's name."""


def explain(tx: Tx, job: Job, fleet: Fleet, server_started_at: float) -> Explanation | None:
    """Run the placer for this job as if it had no allocations. Returns None if its pool does not exist."""
    with fleet.planning():
        reader = FleetReader(tx, fleet, server_started_at)
        pool = reader.by_name(Pool, job.spec.pool)
        if pool is None:
            return None
        view = fleet.view.copy()
        for allocation in reader.allocations(uid=job.uid):
            view.drop_claim(allocation.id)
        specs = [
            SiblingSpec.of(other) for other in reader.bundle_jobs(job.spec.bundle, job.project) if other.uid != job.uid
        ]
        siblings = tuple(Sibling(sibling.ref, sibling) for sibling in specs)
        request = placement_request(job, job.status, JobView(siblings=siblings), view, now=tx.now)
        backlog = fleet.backlog(pool.name)
        position, turn = describe_position(backlog, job, request, tx.now), backlog.turn(job, tx.now)
    if turn is not None and not job.spec.node_service:
        demand = demand_of([request] * (job.spec.gang_size or 1))
        if too_large := turn.find_too_large(demand):
            return Explanation(too_large.message, (), (), command("edit", job.belongs_to))
        if position and turn.exceeded_limit(request, demand, view):
            return Explanation(position, (), (), position=position)
        for claim in () if is_unschedulable(job) else turn.held_claims():
            view.put_claim(claim)
    provisioner = Provisioner(pool, reader.scheduling(), Supply.of(reader, pool.name)).for_job(job, job.status, tx.now)
    policy = provisioner.policy
    me = SiblingSpec(job.ref, job.spec)
    missing = 1 + (book_other_members(me, specs, view, policy, tx.now) if job.spec.gang_size else 0)
    request, result, *_ = schedule([Ask(request, PLANNED)], view, provisioner, ranked=None)
    job_trace = trace_of(result, request, view, policy)
    backfill = suggest_backfill(reader, job, pool, request, view, policy)
    if position and turn is not None:
        nodes = _nodes(job_trace, describe_holds(turn, request))
        return Explanation(job_trace.message, nodes, backfill, None, result.rejections, position)
    suggestions = (*backfill, *would_fit(request, view, policy, size=missing))
    first_step = next((suggestion.command for suggestion in suggestions if suggestion.command), None)
    return Explanation(job_trace.message, _nodes(job_trace, {}), suggestions, first_step, result.rejections)


def _nodes(job_trace: Trace, holds: dict[str, str]) -> tuple[tuple[str, str], ...]:
    rows = []
    for node in job_trace.nodes:
        held = (holds[node.node],) if node.refusals and node.node in holds else ()
        rows.append((node.node, "; ".join((*node.refusals, *held)) or node.verdict))
    return tuple(rows)


def _suggested(suggestion: Suggestion) -> str:
    return f"{suggestion.text}: {suggestion.command}" if suggestion.command else suggestion.text


def preview(
    tx: Tx, bundle: Bundle, fleet: Fleet, planned: PlannedFleet, *, traced: bool = False
) -> tuple[Preview, ...]:
    """Preview where each of the bundle's jobs would run. Unchanged jobs stay on their current nodes.

    Jobs are placed one at a time, and each claims its capacity in `planned`, which must come from `fleet_after`. If
    the rollout postpones a job's restart, the job keeps its current allocation until the other jobs have been placed.
    """
    reader = PlanReader(tx, fleet)
    change = read_change(reader, bundle)
    active = [desired for desired in change.expected if _active(change, desired)]
    in_order = sorted(active, key=lambda desired: len(ended_entries(reader, bundle, desired)))
    last = [desired for desired in in_order if desired.key.wire in change.held]

    def place(desired: ExpectedJob) -> Preview:
        with planned.view.without(allocations_of(ended_entries(reader, bundle, desired), bundle.project, planned.view)):
            result = _preview_job(reader, bundle, desired, change, planned, traced=traced)
        return replace(result, waits_for=", ".join(describe_waits(reader, bundle, change, desired)))

    placed = {desired.key: place(desired) for desired in in_order if desired.key.wire not in change.held}
    for desired in last:
        release(reader, change.jobs[desired.key.wire], planned.view)
    placed |= {desired.key: place(desired) for desired in last}
    for members in partial_gangs(active, lambda desired: placed[desired.key].outcome):
        misfit = next(placed[member.key] for member in members if placed[member.key].outcome in NOT_PLACED)
        for member in members:
            planned.withdraw(f"preview/{member.key.wire}", member.key.display_name)
            if placed[member.key].outcome in NOT_PLACED:
                placed[member.key] = replace(placed[member.key], would_fit=())  # these consider one member only
            else:
                message = f"its gang is placed as a whole, and {misfit.job} does not fit"
                placed[member.key] = Preview(member.key.display_name, None, None, message, misfit.outcome)
        specs = [SiblingSpec(Ref("job", member.key.wire, bundle.project), member.spec) for member in members]
        if waiting := check_gang(reader, planned, specs, change.jobs.get(members[0].key.wire)):
            for member in members:
                placed[member.key] = replace(placed[member.key], message=waiting.reason, outcome=waiting.outcome)
    return tuple(placed[desired.key] for desired in active)


def _active(change: BundleChange, desired: ExpectedJob) -> bool:
    """Return True if the job should run. An existing job keeps the state set by `rmctl start` or `rmctl stop`."""
    if desired.spec.schedule is not None and not desired.spec.is_cron:
        return False
    job = change.jobs.get(desired.key.wire)
    return desired.spec.active if job is None else job.spec.active


def _preview_job(
    reader: FleetReader,
    bundle: Bundle,
    desired: ExpectedJob,
    change: BundleChange,
    planned: PlannedFleet,
    *,
    traced: bool,
) -> Preview:
    """Preview one job. An array's first slot is placed like a plain job, and its further slots after that."""
    spec, name, job = desired.spec, desired.key.display_name, change.jobs.get(desired.key.wire)
    pool = None if spec.tasks is None else reader.by_name(Pool, spec.pool)
    if pool is None:
        return _placed(reader, bundle, desired, change, planned, traced=traced)
    remaining, failed = array_preview.outlook(reader, job, spec)
    ref = Ref("job", desired.key.wire, bundle.project)
    if not remaining:
        retry = f"has {counted(failed, 'failed task')}; to retry, run {quoted('restart', Name(ref), '--failed')}"
        message, outcome = (retry, "dropped") if failed else ("has completed", "completed")
        return Preview(name, None, None, message, outcome)
    if nodes := [allocation.node for allocation in reader.allocations(uid=job.uid)] if job is not None else []:
        first = Preview(name, min(nodes), None, "is running its tasks", "runs")
    else:
        first = _placed(reader, bundle, desired, change, planned, traced=traced)
    if first.node is None and first.machine is None:
        return first
    request = request_for(ref, spec, _siblings(bundle, desired, change), planned.view, now=reader.now)
    provisioner, turn = _provisioner(pool, None, spec, planned, reader), job_turn(reader, planned, pool, ref, spec, job)
    tasks = array_preview.claim_more_slots(
        reader, planned, provisioner, request, spec, name=name, turn=turn, slots=len(nodes) or 1, remaining=remaining
    )
    return replace(first, tasks=tasks)


def _siblings(bundle: Bundle, desired: ExpectedJob, change: BundleChange) -> list[SiblingSpec]:
    others = (other for other in change.expected if other.key != desired.key)
    completed = {name for name, job in change.jobs.items() if job.status.phase == "completed"}
    return [
        SiblingSpec(
            Ref("job", other.key.wire, bundle.project),
            other.spec,
            has_completed=other.key.wire in completed and not change.restarts(other),
        )
        for other in others
    ]


def _bound_spec(desired: ExpectedJob, change: BundleChange) -> JobSpec:
    """Return the job's spec with the node of the replica that it shares or would join."""
    replica = (other.spec for other in change.jobs.values() if other.spec.role == desired.spec.role)
    bound = (spec.data_node for spec in replica if desired.spec.shares_replica)
    node = next(filter(None, bound), None)
    return desired.spec if node is None else desired.spec.model_copy(update={"data_node": node})


def _placed(
    reader: FleetReader,
    bundle: Bundle,
    desired: ExpectedJob,
    change: BundleChange,
    planned: PlannedFleet,
    *,
    traced: bool,
) -> Preview:
    view = planned.view
    ref = Ref("job", desired.key.wire, bundle.project)
    name = desired.key.display_name
    pool = reader.by_name(Pool, desired.spec.pool)
    if pool is None:
        return Preview(name, None, None, missing_pool(desired.spec.pool, "bundle"))
    others, job = _siblings(bundle, desired, change), change.jobs.get(desired.key.wire)
    changed = change.restarts(desired) or desired.spec.tasks is not None
    provisioner = _provisioner(pool, None if changed else job, desired.spec, planned, reader)
    policy = provisioner.policy
    allocated = (
        {allocation.id: allocation.node for allocation in reader.allocations(uid=job.uid)} if job is not None else {}
    )
    if job is not None and changed:
        release(reader, job, view)
    pin = None if job is None else job.status.data_node
    request = request_for(ref, _bound_spec(desired, change), others, view, now=reader.now, pin=pin)
    trace_text = ""
    if traced:  # ignore the job's current allocations
        with view.without(allocated) as reduced_view:
            trace_text = format_trace(trace(request, reduced_view, policy))
    if desired.spec.is_cron:
        with view.without(allocated) as reduced_view:
            return _scheduled(
                name, desired.spec, job, pool, plan(request, reduced_view, policy), now=reader.now, tree=trace_text
            )
    if job is not None and not changed and job.status.phase == "completed":
        return Preview(name, None, None, "has completed", "completed", tree=trace_text)
    if job is not None and not changed and has_failed(bundle, job):
        return Preview(
            name, None, None, "has failed; restart it or change its bundle to retry", "dropped", tree=trace_text
        )
    if job is not None and allocated and not changed:
        return replace(_unchanged(job, desired, change, view, min(allocated.values())), tree=trace_text)
    other_image = bool(allocated and changed and job and desired.spec.image and job.spec.image != desired.spec.image)
    current_node = job.status.node if job is not None and is_serving(job) else None
    may_overlap = desired.spec.migration_strategy != "stopThenStart" and not (
        desired.spec.runs_to_completion or desired.spec.co_locate_with
    )
    result = _schedule_elsewhere(request, view, provisioner, current_node) if may_overlap and current_node else None
    turn = job_turn(reader, planned, pool, ref, desired.spec, job)
    with view.with_claims([] if turn is None or allocated else turn.held_claims()):
        if desired.spec.gang_size and desired.spec.rank == 0 and not allocated:
            planned.gang_nodes |= choose_nodes([SiblingSpec(ref, desired.spec), *others], view, provisioner, reader.now)
        preferred = min(allocated.values()) if other_image else planned.gang_nodes.get(ref)
        result = result or schedule([Ask(request, PLANNED, preferred)], view, provisioner, ranked=None)
    placed, machine = result.placed, result.assignments[0].machine if isinstance(result, Granted) else None
    running_warnings = () if current_node is None or desired.spec.runs_to_completion else (keeps_running(current_node),)
    if turn is not None and (waiting := check_job(reader, planned, turn, desired.spec, request, policy, placed)):
        return Preview(name, None, None, waiting.reason, waiting.outcome, tree=trace_text, warnings=running_warnings)
    if placed is not None and machine is not None:
        placed = placed._replace(node=planned.add(pool, machine, reader).name)
    match placed:
        case Placed(node=chosen, tier=tier, devices=devices, inside=inside):
            view.put_claim(claim_for(request, chosen, f"preview/{desired.key.wire}", devices, inside))
            if chosen in planned.launches:
                message = planned.launches[chosen].add(name)
                return Preview(name, None, tier, message, "provision", tree=trace_text, machine=chosen)
            within = inside.name if inside is not None else None
            candidates = random_candidates(result.plan, policy.ranking)
            node_view = view.node(chosen)
            image = desired.spec.image or ""
            pulls = image if image and node_view is not None and short_reference(image) not in node_view.images else ""
            return Preview(
                name,
                chosen,
                tier,
                describe_plan(result.plan),
                "restarts" if allocated else "placed",
                tree=trace_text,
                reservation=within,
                drawn=candidates,
                pulls=pulls,
            )
        case _:
            message, suggestions, missing = _advice(request, policy, planned, is_new=job is None)
            return Preview(
                name,
                None,
                None,
                describe_plan(result.plan) + message,
                would_fit=suggestions,
                tree=trace_text,
                missing=missing,
                warnings=running_warnings,
            )


def _provisioner(pool: Pool, job: Job | None, spec: JobSpec, planned: PlannedFleet, reader: FleetReader) -> Provisioner:
    """Return the pool's provisioner, which takes the job's earlier launch attempts into account.

    Pass None for a new or changed job, because earlier attempts do not apply to it.
    """
    provisioner = Provisioner(pool, reader.scheduling(), planned.supply(pool.name, reader))
    if spec.tasks is not None and spec.count is None:
        return replace(provisioner, closed=unbounded_array_tiers(pool))
    return provisioner if job is None else provisioner.for_job(job, job.status, reader.now)


def _unchanged(job: Job, desired: ExpectedJob, change: BundleChange, view: FleetView, current: str) -> Preview:
    """Return the preview for a job whose spec needs no new placement. `current` is the node that it stays on."""
    name, node = desired.key.display_name, view.node(current)
    tier = node.tier if node else None
    if change.restarts_in_place(job):
        return Preview(name, current, tier, "the addresses that it uses would change", "restarts")
    files = changed_files(job.spec, desired.spec)
    message = (
        f"would reload ({desired.spec.reload_signal}): {', '.join(files)}" if files else f"is running on {current}"
    )
    return Preview(name, current, tier, message, "runs", reloads=files)


def _schedule_elsewhere(
    request: Request, view: FleetView, provisioner: Provisioner, node: str
) -> Granted | NoFit | None:
    """Place the job's new instance on a different node, so that the old instance can keep running while it starts.

    Returns None if the job fits nowhere else.
    """
    elsewhere = replace(request, excluded={**request.excluded, node: "it is running the old instance"})
    result = schedule([Ask(elsewhere, PLANNED)], view, provisioner, ranked=None)
    return result if result.placed else None


def _advice(request: Request, policy: PoolPolicy, planned: PlannedFleet, *, is_new: bool) -> Advice:
    """Return the message suffix, suggested fixes and missing capabilities for an unschedulable job.

    This takes several trial placements, so the result is shared between new jobs that differ only in name.
    """
    view = planned.view
    is_anonymous = is_new and not policy.plugins and not view.held_for(request.holders)
    members, peers = request.members | {request.owner}, request.peers | {request.owner}
    nameless = replace(request, owner="", job="", holders=frozenset(), members=members, peers=peers)
    cache_key = (nameless, policy) if is_anonymous else None
    if cache_key is not None and planned.advice is not None and planned.advice[:2] == (view.revision, cache_key):
        return planned.advice[2]
    suggestions = tuple(map(_suggested, would_fit(request, view, policy)))
    suffix = (
        port_conflict_clause(request, view)
        + reservation_clause(request, view, policy)
        + launch_blocked_clause(request, view, policy)
    )
    planned.advice = (view.revision, cache_key, (suffix, suggestions, _missing(request, view, policy)))
    return planned.advice[2]


def _scheduled(
    name: str, spec: JobSpec, job: Job | None, pool: Pool, result: Plan, *, now: float, tree: str
) -> Preview:
    """Preview a cron job's next run times and whether it would fit now. It uses no capacity until it runs.

    `node` is set if the job fits, because older clients treat a job without a node as unschedulable.
    """
    schedule, after, times = spec.schedule, max(now, spec.start_date_time or 0.0), []
    assert schedule is not None
    for _ in range(SHOWN_TIMES):
        after = next_time(schedule.cron, schedule.time_zone, after)
        times.append(after)
    is_running = job is not None and job.status.schedule is not None and job.status.schedule.run is not None
    if job is not None and is_running and needs_new_instance(job.spec, spec):
        when = f"will be updated at the next run ({format_local_time(times[0], now, schedule.time_zone)})"
    else:
        when = f"runs at {format_local_times(times, schedule.time_zone)}"
    base = Preview(
        name, None, None, f"{when}; would not fit now: {describe_plan(result)}", tree=tree, times=tuple(times)
    )
    match result.outcome:
        case Placed(node=node, tier=tier):
            message = f"{when}; would fit on {node} now"
            return replace(base, node=node, tier=tier, message=message, outcome="scheduled")
        case Provision(tier=tier):
            message = f"{when}; would need a new instance now{_too_late(schedule, pool, tier)}"
            return replace(base, tier=tier, message=message, outcome="scheduled")
        case _:
            return base


def _too_late(schedule: Schedule, pool: Pool, name: str) -> str:
    """Return a warning if the named tier's launch timeout exceeds the cron job's start deadline, or an empty string."""
    tier = pool.spec.tier(name)
    if tier is None or schedule.start_within_seconds >= tier.provision_timeout_seconds:
        return ""
    longest = format_duration(tier.provision_timeout_seconds)
    return f"; launching may take {longest}, but startWithinSeconds is {schedule.start_within_seconds:g}"


def _missing(request: Request, view: FleetView, policy: PoolPolicy) -> tuple[str, ...]:
    offered = {key for node in view.pool(request.pool) for key in node.labels}
    offered |= {key for tier in policy.tiers for shape in tier.shapes for key in shape.labels}
    required = [key for key in request.labels if key.startswith(CAPABILITY_PREFIX)]
    return tuple(sorted(key.removeprefix(CAPABILITY_PREFIX) for key in required if key not in offered))
