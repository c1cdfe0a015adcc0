"""Judges a pool's `survive` promise by the losses that have happened, and then by those that could."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.status_index import StatusEntry
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.loss_forecast import MAX_NAMED, LossForecast, describe_failures, job_name
from rmctl.controllers.planning.survival import SurvivalCheck
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.resources.reasons import SurvivalReason
from rmctl.resources.records.loss_terms import describe_assumed_loss
from rmctl.resources.records.messages import abridged
from rmctl.store.capacity.survival import SurvivalVerdict

LOSS_CAUSES = frozenset({"nodeLost", "fenced", "reclaimed", "nodeShutdown"})


class Victim(NamedTuple):
    """A covered job that has not been ready since its node failed."""

    job: Ref
    node: str
    is_down: bool
    """False while the node may still return before it is declared lost."""


def may_be_victim(entry: StatusEntry) -> bool:
    return entry.kind == "job" and entry.ready != "True" and entry.last_exit_cause in LOSS_CAUSES


def find_victims(
    reader: FleetReader, fleet: Fleet, check: SurvivalCheck, entries: Iterable[StatusEntry]
) -> list[Victim]:
    """A victim either still holds capacity on the failed node, or has the loss as its last exit."""
    pool, victims = check.pool, {}
    for entry in filter(may_be_victim, entries):
        job = reader.find(Ref("job", entry.stored_name, entry.project))
        if isinstance(job, Job) and job.status.last_exit is not None and job.status.ready_at is None:
            victims[job.ref] = Victim(job.ref, job.status.last_exit.node, is_down=True)
    is_braked = fleet.nodes.silence_of(pool.name, reader.now).exceeds(pool.spec.brake)
    for node in fleet.nodes.list_all(pool.name):
        for allocation in reader.allocations(node=node.name) if node.status.is_unresponsive else ():
            victim = Victim(allocation.owner, node.name, is_braked or node.status.phase == "lost")
            victims.setdefault(victim.job, victim)
    return [
        victim
        for victim in sorted(victims.values())
        if isinstance(job := reader.find(victim.job), Job) and not is_serving(job) and check.covers(job, victim.node)
    ]


def judge(
    check: SurvivalCheck,
    victims: Sequence[Victim],
    forecasts: Sequence[LossForecast],
    before: SurvivalVerdict | None,
    revision: int,
) -> SurvivalVerdict:
    """`forecasts` are sorted worst first. Unless all cases are among them, a verdict that holds is not final."""
    failed, known = [each for each in forecasts if each.reason], before.failing if before else {}
    holds, reason, message = _conclude(check, victims, failed, forecasts)
    since = {each.case.name: known.get(each.case.name, revision) for each in failed}
    return SurvivalVerdict(promise=check.promise, holds=holds, reason=reason, message=message, failing=since)


def _conclude(
    check: SurvivalCheck, victims: Sequence[Victim], failed: Sequence[LossForecast], forecasts: Sequence[LossForecast]
) -> tuple[bool | None, SurvivalReason, str]:
    promise = check.promise
    if down := [victim for victim in victims if victim.is_down]:
        jobs, nodes = _name(down)
        message = f"has not recovered from losing {nodes}: {jobs} {'is' if len(down) == 1 else 'are'} down"
        return False, "JobsDown", f"{message}. See {quoted('why', down[0].job)}"
    if failed and failed[0].reason:
        return False, failed[0].reason, describe_failures(failed)
    if victims:
        jobs, nodes = _name(victims)
        return None, "NodeSilent", f"may be losing {nodes}, and cannot tell the state of {jobs}"
    if zoneless := [node.name for node in check.nodes if promise.zones and not node.zone]:
        message = f"cannot tell whether it would survive losing a zone: {zoneless[0]} has none; set the node's `zone`"
        return None, "ZoneUnknown", message
    if doubtful := next((each for each in forecasts if each.doubt), None):
        return None, "LaunchFailed", f"may not survive losing {doubtful.case.subject}: {doubtful.doubt}"
    losses = " or ".join(loss for loss, count in (("node", promise.nodes), ("zone", promise.zones)) if count)
    message = f"would survive losing any {losses}, assuming that {describe_assumed_loss(1 + promise.zones)}"
    if uncovered := sorted({casualty.name for each in forecasts for casualty in each.uncovered}):
        message += f"; not covered, and would stay down: {abridged(uncovered, MAX_NAMED)}"
    if estimated := [each.case.subject for each in forecasts if each.lacks_preview]:
        message += f"; only estimated for {abridged(estimated, MAX_NAMED)}, because the preview did not finish"
    return True, "HasCapacity", message


def _name(victims: Sequence[Victim]) -> tuple[str, str]:
    jobs, nodes = [job_name(victim.job) for victim in victims], sorted({victim.node for victim in victims})
    return abridged(jobs, MAX_NAMED), abridged(nodes, MAX_NAMED)
