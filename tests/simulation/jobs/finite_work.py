"""What the laws take for finite work. They read the manifests themselves, and do not ask `classify`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.kinds.job import Job

if TYPE_CHECKING:
    from tests.simulation.world import World


def is_finite(world: World, job: Job) -> bool:
    return job.spec.runs_to_completion or is_awaited_step(world, job)


def is_awaited_step(world: World, job: Job) -> bool:
    spec = job.spec
    if spec.end_date_time is not None:  # it may be a channel, which completes at that time
        return False
    if spec.restart_on == "always" or (bundle := world.watcher.owners.get(job.owner or "")) is None:
        return False
    qualified = f"{spec.bundle}/{spec.entry}"
    siblings = (entry.get("after", {}) for entry in bundle.document.get("jobs", ()))
    if any("completed" in (after.get(spec.entry), after.get(qualified)) for after in siblings):
        return True
    others = (other for other in world.watcher.jobs.values() if other.owner != job.owner and not other.deleting)
    return any(other.project == job.project and other.spec.after.get(qualified) == "completed" for other in others)


def allows_repeat(job: Job) -> bool:
    return job.spec.requeue or job.spec.preemptible or job.document.get("onDisconnect") == "replace"
