"""The fields of a job's stored status agree with each other."""

from __future__ import annotations

from rmctl.resources.kinds.job import Job
from rmctl.store.notifications import ResourceWritten
from tests.simulation.laws import Laws


class PhaseLaws(Laws):
    def notified(self, note: object) -> None:
        if not (isinstance(note, ResourceWritten) and isinstance(job := note.resource, Job)):
            return
        if contradictions := find_contradictions(job):
            self.world.fail(f"{job.ref} is {job.status.phase}, but has {' and '.join(contradictions)}")


def find_contradictions(job: Job) -> list[str]:
    status, phase = job.status, job.status.phase
    has_instance, has_verdict = status.instance_id is not None, status.verdict is not None
    needs_instance = phase in ("starting", "running") and job.spec.tasks is None
    contradictions = {
        "no verdict": phase == "dropped" and not has_verdict,
        "a verdict": phase == "completed" and has_verdict,
        "a retry without a verdict": status.retry is not None and not has_verdict,
        "only one of `verdict` and `terminal`": has_verdict != (status.terminal is not None),
        "no start time": phase == "backoff" and status.next_start_at is None,
        "no instance or no node": needs_instance and not (has_instance and status.node),
        "an instance": phase in ("dormant", "backoff", "dropped", "completed") and has_instance,
        "a PID or devices without an instance": (status.pid or status.devices) and not has_instance,
        "`kept` without an instance": status.kept and not has_instance,
        "a migration without a move": status.migration is not None and status.move is None,
    }
    return [text for text, applies in contradictions.items() if applies]
