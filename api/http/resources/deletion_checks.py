"""Errors and warnings about pending deletions, and about deleted templates that are still in use."""

from __future__ import annotations

from rmctl.api.http.presenters.node_data import mark_lost_command
from rmctl.api.http.problems import Problem, being_deleted
from rmctl.api.http.services import Caller
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, display_ref
from rmctl.resources.records.messages import abridged, ask_administrator, scoped
from rmctl.store import referrers, resources, tasks
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

MAX_NAMED_USERS = 5


def still_deleting(tx: Tx, resource: AnyResource, caller: Caller | None) -> Problem:
    """Return the 409 for a write to a resource that is being deleted, including what is blocking the deletion."""
    ref, since = resource.ref, resource.deletion_timestamp
    assert since is not None
    for job in resources.children(tx, resource.uid):
        node = _find_unresponsive_node(tx, job) if isinstance(job, Job) else None
        if node is not None:
            state = "lost" if node.status.phase == "lost" else "not responding"
            cause = f"{job.ref} cannot be stopped while node {node.name} is {state}"
            command = mark_lost_command(tx, node.name)
            is_limited = caller is not None and caller.is_limited
            return being_deleted(ref, since, cause, hint=ask_administrator(command) if is_limited else command)
    return being_deleted(ref, since, hint=f"rmctl wait {display_ref(ref.kind, resource.key)} --for=delete")


def _find_unresponsive_node(tx: Tx, job: Job) -> AnyResource | None:
    """Return an unresponsive node on which the job, or one of its slots, may still be running."""
    slots = () if job.spec.tasks is None else tasks.list_slots(tx, job.uid)
    for name in sorted(filter(None, {job.status.node, *(slot.node for slot in slots)})):
        node = resources.find(tx, Ref("node", name))
        if node is not None and node.status.phase in ("silent", "lost") and not node.status.given_up:
            return node
    return None


def warn_of_template_users(tx: Tx, deleted: AnyResource, caller: Caller) -> tuple[str, ...]:
    """Return a warning if the deleted resource is a template that is still used by bundles or node services."""
    if deleted.ref.kind != "template":
        return ()
    refs = (ref for ref in referrers.find(tx, deleted.ref) if ref.kind != "node" and caller.can_access(ref.project))
    users = [str(ref) for ref in refs if (user := resources.find(tx, ref)) is not None and not user.deleting]
    if not users:
        return ()
    consequence = "jobs that require it cannot be updated, and other jobs will restart without its fields"
    restore = scoped(f"run `rmctl undo {deleted.ref}` to restore it", deleted.project)
    return (f"{deleted.ref} is used by {abridged(users, MAX_NAMED_USERS)}: {consequence}; {restore}",)
