"""Lists the possible actions for each reason, best first, and what prevents the others."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import NamedTuple

from rmctl.controllers.planning.explanation import request_of
from rmctl.controllers.planning.improvement.relocation import (
    LAUNCH_IN_EARLIER_TIER,
    Relocation,
    claims_of,
    refuse_empty,
    size_of,
)
from rmctl.controllers.planning.improvement.spare_replacement import return_spare
from rmctl.controllers.planning.improvement.survey import NoAction, Survey, is_on_demand, needs_gpus, price_of
from rmctl.controllers.workloads.disruption.policy import co_located, is_available
from rmctl.placement import NodeView, Request
from rmctl.placement.filters import may_host_with_devices
from rmctl.resources import conditions
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool_improvement import Action, Reason
from rmctl.resources.names import Ref

MAX_TRIALS = 20
"""The number of nodes or jobs for which targets are sought, per reason."""
MAX_REPLACEMENT_PRICE = 0.8
"""As a fraction of the replaced instance's price."""
MAX_MOVES_FOR_ROOM = 4
MAX_JOBS_TO_MAKE_ROOM_FOR = 5
WAIT_FOR_ROOM_SECONDS = 300.0
WRONG_TIER: Mapping[Reason, str] = {
    "return": "it is a cloud instance",
    "spot": "it is not in an earlier spot tier",
    "earlierTier": "it is not in an earlier tier",
}


class Blocked(NamedTuple):
    node: str
    problem: str


Options = Callable[[], Iterable[Action | NoAction]]
"""Seeks targets, which is the expensive part."""
Source = tuple[str, Options | NoAction]
"""A node, and either how jobs could leave it or why they may not."""


def list_candidates(survey: Survey, reason: Reason, only: str = "") -> Iterator[Action | Blocked]:
    """`only` limits the search to one node."""
    trials = 0
    for node, options in SOURCES[reason](survey, only):
        is_drained = callable(options) and reason != "separate"
        if is_drained and (problem := survey.check_edge(node, terminates=reason != "makeRoom")):
            yield Blocked(node, problem)
            continue
        for option in (options,) if isinstance(options, NoAction) else options():
            yield Blocked(node, option.message) if isinstance(option, NoAction) else option
        if (trials := trials + callable(options)) >= MAX_TRIALS:
            return


def _separate(survey: Survey, _only: str) -> Iterator[Source]:
    """Bundles that no move would help come last, so that they hide no obstacle."""
    unhelped = []
    for bundle, node, message in _degraded_bundles(survey):
        # An omitted `sameNode` guides new placements, but is no reason to move a healthy job.
        is_misplaced = survey.count_broken_rules([bundle.ref], only_stated=True)
        sources = _misplaced_jobs(survey, bundle) if is_misplaced else iter(())
        if (first := next(sources, None)) is None:
            unhelped.append((node, NoAction(f"{bundle.ref} is degraded: {message}")))
        else:
            yield from chain([first], sources)
    yield from unhelped


def _degraded_bundles(survey: Survey) -> Iterator[tuple[Bundle, str, str]]:
    """Yield each degraded bundle that has a job in the pool, with that job's node and the condition's message."""
    nodes = {owner.partition(".")[0]: node.name for node in survey.view.pool(survey.pool.name) for owner in node.owners}
    for project, name in sorted(key.split("/", 1) for key in nodes):
        bundle = survey.reader.by_name(Bundle, name, project)
        degraded = bundle and conditions.find(bundle.status.conditions, "ResilienceDegraded")
        if bundle and degraded and degraded.status == "True":
            yield bundle, nodes[f"{project}/{name}"], degraded.message


def _misplaced_jobs(survey: Survey, bundle: Bundle) -> Iterator[Source]:
    """A standby may restart while the active replica is ready. An active job moves only to spread its entry."""
    jobs, active = survey.jobs_of(bundle.ref), bundle.status.active.role if bundle.status.active else "primary"
    is_covered = all(is_available(job) for job in jobs if job.spec.role == active and not job.spec.runs_to_completion)
    for job in sorted(jobs, key=lambda job: job.spec.role == active):
        node, is_standby = job.status.node, job.spec.role != active
        if node is not None and job.spec.pool == survey.pool.name and (is_standby or job.spec.member > 1):
            refs = [job.ref, *(other.ref for other in co_located(job, jobs) if other.status.node == node)]
            group = survey.check_jobs(node, refs, may_restart=is_standby and is_covered)
            yield node, group if isinstance(group, NoAction) else partial(_move_apart, survey, node, group)


def _move_apart(survey: Survey, node: str, jobs: Sequence[Job]) -> Iterator[Action | NoAction]:
    yield Relocation(survey, "separate", node, jobs).onto_nodes()
    if survey.pool.spec.elastic_tier is not None:
        yield Relocation(survey, "separate", node, jobs).onto_new_instance()


def _outdated(survey: Survey, only: str) -> Iterator[Source]:
    for node, why in survey.outdated.items():
        if only in ("", node):
            jobs = survey.check_jobs(node, survey.owners_on(node))
            yield (
                node,
                NoAction(f"{why}, but {jobs.message}")
                if isinstance(jobs, NoAction)
                else partial(_replace, survey, node, jobs, why),
            )


def _replace(survey: Survey, node: str, jobs: Sequence[Job], why: str) -> Iterator[Action | NoAction]:
    """Capacity that is paid for comes first. Launching for all jobs is the fallback if a rehearsal rejects that."""
    source, relocate = survey.nodes[node], partial(Relocation, survey, "outdated", node, jobs, f" ({why})")
    may_shrink = "consolidate" in survey.pool.spec.disruption.improve and is_on_demand(source)
    max_price = MAX_REPLACEMENT_PRICE * price_of(source) if may_shrink else 0.0  # or the jobs would soon move again
    relocation = relocate()
    if isinstance(without_launch := relocation.onto_nodes(), Action):
        yield without_launch
    if relocation.is_partly_placed and isinstance(for_leftovers := relocation.onto_replacement(max_price), Action):
        yield for_leftovers
    if jobs:
        yield relocate().onto_replacement(max_price)
    if isinstance(without_launch, NoAction):
        yield without_launch


def _make_room(survey: Survey, _only: str) -> Iterator[Source]:
    due = survey.now - WAIT_FOR_ROOM_SECONDS
    single = (job for job in survey.waiting if needs_gpus(job) and not job.spec.gang_size and not job.spec.tasks)
    shapes: dict[object, Job] = {}
    for job in (job for job in single if (job.status.waiting_since or survey.now) <= due):
        shapes.setdefault(size_of(job), job)
    for job in islice(shapes.values(), MAX_JOBS_TO_MAKE_ROOM_FOR):
        request = request_of(job, survey.jobs_of(job.belongs_to), survey.view, survey.now)
        nodes = [
            node for node in survey.view.pool(survey.pool.name) if node.board and node.name not in request.excluded
        ]
        for node in sorted(nodes, key=lambda node: (len(node.owners), -sum(node.free_units))):
            if _fits_without(
                survey, request, node.name, [key for key, each in node.claims.items() if not each.service]
            ):
                jobs = _jobs_in_the_way(survey, node.name, job, request)
                yield (
                    node.name,
                    jobs if isinstance(jobs, NoAction) else partial(_clear, survey, node.name, jobs, job.ref),
                )


def _jobs_in_the_way(survey: Survey, node: str, waiting: Job, request: Request) -> list[Job] | NoAction:
    """Start with every job that may leave, and keep each one that can stay, smallest first."""
    checked = [survey.check_jobs(node, [ref]) for ref in survey.owners_on(node)]
    jobs = [
        each[0] for each in checked if not isinstance(each, NoAction) and each[0].spec.priority <= waiting.spec.priority
    ]
    if not _fits_without(survey, request, node, claims_of(survey, node, jobs)):
        return next(
            (each for each in checked if isinstance(each, NoAction)), NoAction(f"its jobs outrank {waiting.ref}")
        )
    for job in sorted(jobs, key=size_of):
        others = [other for other in jobs if other is not job]
        jobs = others if _fits_without(survey, request, node, claims_of(survey, node, others)) else jobs
    if not 0 < len(jobs) <= MAX_MOVES_FOR_ROOM:
        return NoAction(f"moving up to {MAX_MOVES_FOR_ROOM} of its jobs would not let {waiting.ref} start")
    holders = (owner for owner in map(survey.reader.find, survey.owners_on(node)) if isinstance(owner, Job))
    return next((NoAction(f"a drain would take the address of {job.ref}") for job in holders if job.spec.address), jobs)


def _fits_without(survey: Survey, request: Request, name: str, claims: Sequence[str]) -> bool:
    with survey.view.without(claims) as view:
        return (node := view.node(name)) is not None and may_host_with_devices(request, node)


def _clear(survey: Survey, node: str, jobs: Sequence[Job], waiting: Ref) -> Iterator[Action | NoAction]:
    yield Relocation(survey, "makeRoom", node, jobs, f", so that {waiting} can start").onto_nodes()


def _save(reason: Reason, survey: Survey, only: str) -> Iterator[Source]:
    """Try the instances with the most unused cost per job first. An empty one is left to its idle timeout."""
    views = {node.name: view for node in survey.instances if (view := survey.view.node(node.name)) and view.in_use}
    if reason in LAUNCH_IN_EARLIER_TIER:
        views = {name: view for name, view in views.items() if survey.cheaper_tiers(survey.nodes[name], reason)}
    empty = _consolidate if reason == "consolidate" else partial(_move_back, reason)

    def waste_per_job(name: str) -> float:
        view = views[name]
        used = max(used / total for used, total in zip(view.used, view.capacity, strict=True) if total)
        return price_of(survey.nodes[name]) * (1 - used) / len(view.owners)

    for name in sorted((name for name in views if only in ("", name)), key=waste_per_job, reverse=True):
        jobs = survey.check_jobs(name, survey.owners_on(name), quiet_seconds=survey.pool.spec.disruption.quiet_seconds)
        yield name, jobs if isinstance(jobs, NoAction) else partial(empty, survey, survey.nodes[name], jobs)


def _earlier_tier(survey: Survey, only: str) -> Iterator[Source]:
    yield from _save("earlierTier", survey, only)
    for node in survey.instances:
        if only in ("", node.name) and survey.reservations_for_spare(node):
            problem = survey.check_source(node.name)
            yield node.name, NoAction(problem) if problem else partial(return_spare, survey, node)


def _consolidate(survey: Survey, node: Node, jobs: Sequence[Job]) -> Iterator[Action | NoAction]:
    relocation = Relocation(survey, "consolidate", node.name, jobs)
    yield (deletion := relocation.onto_nodes(relocation.refuse_idle_instance))
    if is_on_demand(node) and isinstance(deletion, NoAction):
        yield relocation.onto_cheaper_instance(MAX_REPLACEMENT_PRICE * price_of(node))


def _move_back(reason: Reason, survey: Survey, node: Node, jobs: Sequence[Job]) -> Iterator[Action | NoAction]:
    tiers = survey.cheaper_tiers(node, reason)

    def refuse(target: NodeView) -> str | None:
        if target.tier not in tiers:
            return WRONG_TIER[reason]
        return refuse_empty(target) if reason == "spot" else None

    relocation = Relocation(survey, reason, node.name, jobs)
    yield (deletion := relocation.onto_nodes(refuse))
    if reason != "return" and isinstance(deletion, NoAction):
        yield relocation.onto_earlier_tier(tiers)


SOURCES: Mapping[Reason, Callable[[Survey, str], Iterator[Source]]] = {
    "separate": _separate,
    "outdated": _outdated,
    "makeRoom": _make_room,
    "return": partial(_save, "return"),
    "spot": partial(_save, "spot"),
    "earlierTier": _earlier_tier,
    "consolidate": partial(_save, "consolidate"),
}
