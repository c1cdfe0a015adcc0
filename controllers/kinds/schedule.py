"""Schedule: reconciles the resources in `spec.wakes` at its instants.

Instants that passed while no server ran are made up for once.
"""

from __future__ import annotations

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.messages import counted
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources.conditions import condition
from rmctl.resources.cron import next_time
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.schedule import Schedule, ScheduleStatus
from rmctl.resources.kinds.triggers import ref_of
from rmctl.resources.names import Ref
from rmctl.resources.registry import resolve


class ScheduleController:
    kind = "schedule"

    def observe(self, resource: Schedule, reader: FleetReader) -> tuple[Ref, ...]:
        """The resources in `spec.wakes` that exist."""
        named = [ref_of(resolve(one.kind), one.key, resource.project) for one in resource.spec.wakes]
        return tuple(ref for ref in named if reader.find(ref) is not None)

    def decide(self, resource: Schedule, view: tuple[Ref, ...], facts: Facts) -> Decision:
        spec, status = resource.spec, resource.status
        same = status.observed_generation == resource.generation
        planned = status.next_run_at if same else None
        due = planned is not None and planned <= facts.now
        if planned is None or due:
            planned = next_time(spec.cron, spec.time_zone, facts.now)
        missing = len(spec.wakes) - len(view)
        absent = f"; {missing} of {len(spec.wakes)} not found" if missing else ""
        message = f"runs at {rfc3339(planned)}, and reconciles {counted(len(view), 'resource')}{absent}"
        return Decision(
            ScheduleStatus(
                next_run_at=planned,
                last_run_at=facts.now if due else status.last_run_at,
                conditions=(condition("Ready", True, "Scheduled", message),),
            ),
            wake=view if due else (),
            requeue_after=max(planned - facts.now, 0.0),
        )
