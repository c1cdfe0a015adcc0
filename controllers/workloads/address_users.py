"""Finds the protected jobs that would restart if another job's address changed.

That restart cannot wait, because the old address is dead by then. So the policy holds back the move that causes it.
"""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.awaited_steps import read_awaited_in
from rmctl.controllers.workloads.disruption.policy import Budget, protection_in_force
from rmctl.controllers.workloads.peers import restarting_references
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.labels import USES_OTHERS, uses_label
from rmctl.resources.model import updated
from rmctl.resources.names import job_display_name
from rmctl.resources.values import changed


def read_budget(owner: object, reader: Reader) -> Budget:
    """Return the owner's budget with what other bundles add to it. A move or a backup needs that."""
    budget = Budget.of(owner)
    if not isinstance(owner, Bundle):
        return budget
    budget = changed(budget, awaited_entries=read_awaited_in(owner, reader))
    candidates = reader.by_label(Job, USES_OTHERS, "true")  # usually empty, and cached for all bundles
    if candidates:
        candidates = reader.by_label(Job, uses_label(owner.name), "true", owner.project)
    if owner.status.uses or owner.status.rollout.groups:  # `uses` describes only the new spec
        candidates = (*candidates, *reader.owned(Job, owner.uid))
    if not candidates:
        return budget
    protected = []
    now = reader.now
    for user in filter(_follows_addresses, candidates):
        # The stored status lags behind the annotations, indefinitely if the job is paused.
        protection = protection_in_force(user, Budget.of(reader.find(user.belongs_to)), now, reader.clock_jump)
        if protection is not None:
            protected.append((protection.until, changed(user, status=updated(user.status, protection=protection))))
    protected.sort(key=lambda pair: pair[0])
    return changed(budget, protected_users={name: user for _, user in protected for name in _used_jobs(user)})


def _follows_addresses(job: Job) -> bool:
    """An instance counts once it has been ready. Moving another job is no fix for it, so a failing probe is ignored.

    A job that is due to stop counts too, because it keeps serving until its protection ends.
    """
    if not job.status.peers or job.deleting or job.spec.runs_to_completion:
        return False
    # A pending job has `readyAt` only if its instance is on a lost node, with which it may return.
    return job.status.phase in ("running", "pending") and job.status.ready_at is not None


def _used_jobs(user: Job) -> Iterator[str]:
    for key in restarting_references(user.spec, list(user.status.peers)):
        yield from (place.job for place in user.spec.peers.get(key, ()) if place.job != job_display_name(user.name))
