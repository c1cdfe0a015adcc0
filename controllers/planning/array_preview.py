"""Previews what a bundle change would do to an array."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.job.array.placement import further_slot_request
from rmctl.controllers.kinds.job.array.view import is_new
from rmctl.controllers.messages import counted
from rmctl.controllers.planning.planned_fleet import PlannedFleet
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.turn import Turn
from rmctl.placement import Request, claim_for
from rmctl.placement.usage import demand_of
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_tasks import MAX_SLOTS


class Outlook(NamedTuple):
    """The number of tasks that would be left to run, and of those that would stay failed."""

    remaining: int
    failed: int = 0


def outlook(reader: FleetReader, job: Job | None, spec: JobSpec) -> Outlook:
    assert spec.tasks is not None
    if job is None or is_new(spec.rerun_at, job.spec.rerun_at):
        return Outlook(spec.tasks.size)
    counts = reader.task_counts(job.uid)
    failed = 0 if is_new(spec.retried_at, job.spec.retried_at) else counts.failed
    return Outlook(spec.tasks.size - counts.completed - failed, failed)


def claim_more_slots(
    reader: FleetReader,
    planned: PlannedFleet,
    provisioner: Provisioner,
    request: Request,
    spec: JobSpec,
    *,
    name: str,
    turn: Turn | None,
    slots: int,
    remaining: int,
) -> str:
    """Claim capacity for the slots that the array would add to `slots`, and say how many it would have in all.

    Only capacity limits an array without `count`, so the request's size limit cannot bound the work for it.
    """
    view, pool, demand = planned.view, provisioner.pool, demand_of([request])
    with view.with_claims([] if turn is None else turn.held_claims()):
        while slots < min(spec.count or MAX_SLOTS, remaining):
            if spec.count is None and planned.further_slots >= MAX_SLOTS:
                return f"{counted(remaining, 'task')} to run, at least {slots} at a time"
            _, _, placed, machine = provisioner.assign(further_slot_request(request), view, "planned")
            if placed is None or (turn and turn.exceeded_limit(request, demand, view, inside=placed.reservation)):
                break
            if machine is not None:
                placed = placed._replace(node=planned.add(pool, machine, reader).name)
                provisioner = provisioner.after(machine)
                planned.launches[placed.node].add(name)
            view.put_claim(claim_for(request, placed.node, f"preview/{name}/{slots}", placed.devices, placed.inside))
            slots += 1
            planned.further_slots += 1
    return f"{counted(remaining, 'task')} to run, {min(slots, remaining)} at a time"
