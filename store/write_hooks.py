"""Hooks that run after writes of some kinds, in the same transaction."""

from __future__ import annotations

from typing import Any

from sqlalchemy import bindparam, delete, select

from rmctl.resources import conditions
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.interruption import INTERRUPTION_LABEL, Interruption
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.kinds.migration import JOB_UID_LABEL, Migration
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import SERVICES_FINALIZER, NodeService
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.template import Template
from rmctl.resources.labels import uses_label
from rmctl.resources.names import Ref, job_key
from rmctl.resources.resource import Resource
from rmctl.store import catalogs, nodes, queue, template_users
from rmctl.store.auth import node_credentials
from rmctl.store.capacity import ledger, move_slots
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import machines, sold_out
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import labels

_forget_machine = prepared(delete(machines).where(machines.c.node == bindparam("n")))
_ask_again = prepared(delete(sold_out).where(sold_out.c.pool == bindparam("p")))
"""A changed pool may order machines that its cloud has refused to it as it was."""
_labelled = prepared(labels.select_labelled(table))
_services = prepared(select(table).where(table.c.kind == "node-service").order_by(table.c.name))
GATHER_SECONDS = 0.2


def after_write(tx: Tx, resource: Resource[Any, Any]) -> None:
    """Block or unblock a node after a change of its cordon, taints or drain, and wake those that a change concerns.

    All of it happens in the same transaction, so that a bundle that is being reconciled meanwhile is reconciled again.
    """
    template_users.record(tx, resource)
    match resource:
        case Node():
            change = ledger.block if resource.spec.cordoned else ledger.unblock
            change(tx, resource.name, "cordoned", "spec")
            _block_for_taints(tx, resource)
        case Template():
            _wake_users(tx, resource)
        case Drain():
            change = ledger.block if resource.spec.cancel is None else ledger.unblock
            change(tx, resource.spec.node, ledger.DRAINING, str(resource.ref))
            queue.enqueue(tx, Ref("node", resource.spec.node))
            for claim in ledger.list_allocations(tx, node=resource.spec.node):
                if claim.owner.kind == "reservation":  # it moves before the drain's migrations look for targets
                    queue.enqueue(tx, claim.owner)
        case Interruption():
            change = ledger.block if resource.in_force else ledger.unblock
            change(tx, resource.name, ledger.DRAINING, str(resource.ref))
        case Migration():
            _wake_job_of(tx, resource)
        case Pool():
            tx.write(_ask_again, {"p": resource.name})
            _wake_services(tx)
        case _:
            pass


def concerns_owner(owner: Resource[Any, Any], before: Resource[Any, Any], after: Resource[Any, Any]) -> bool:
    """Whether the owner has to be reconciled because a status has changed.

    A bundle reports only some of what its jobs report, and a job that starts for the first time changes none of that.
    """
    if not isinstance(owner, Bundle | NodeService) or not isinstance(after, Job) or after.deleting:
        return True
    old, new = before.status, after.status
    awaited = isinstance(owner, Bundle) and (
        _is_first_start(old, new) and not after.spec.by_clock and _awaits_starts(owner)
    )
    return _reported(old) != _reported(new) and not awaited


def has_moved(before: Resource[Any, Any], after: Resource[Any, Any]) -> bool:
    """Whether it is a job that has another place now, or may have entered or left a ready list."""
    return isinstance(after, Job) and _place(before.status) != _place(after.status)


def wake_users(tx: Tx, job: Resource[Any, Any]) -> None:
    """Wake the other bundles that use the address of a job."""
    key = job_key(job.name)
    if key is None:
        return
    users = tx.execute(_labelled, {"k": "job", "l": uses_label(key.bundle), "v": "true"}).all()
    names = {(one.project, user.bundle) for one in users if (user := job_key(one.name)) is not None}
    for project, bundle in sorted(names):
        if project == job.project:
            queue.enqueue(tx, Ref("bundle", bundle, project))


def _place(status: JobStatus) -> tuple[object, ...]:
    ready = conditions.find(status.conditions, "Ready")
    serves = status.phase == "running" and (status.kept or (ready is not None and ready.status == "True"))
    return (status.phase in ("pending", "backoff"), status.node, status.address, serves and status.ports)


def patience_of(owner: Resource[Any, Any] | None) -> float:
    """Seconds for which changes of jobs are gathered before their owner is reconciled: more, the more jobs it has."""
    return GATHER_SECONDS + owner.status.desired / 1000 if isinstance(owner, NodeService) else 0.0


def _reported(status: JobStatus) -> tuple[object, ...]:
    """The fields of a job that the status and the rollout of its bundle depend on."""
    return (
        *(status.phase, status.node, status.zone, status.address, status.observed_generation, status.run_fingerprint),
        *(status.verdict, status.blocker),
        *(status.history_generation, status.terminal, status.owes_restart, status.ever_ran, status.plans > 0),
        *(status.restarts.last_hour, status.restarts.ceiling, status.peers, status.image_digest),
        *(status.kept, status.deferred, status.disruption, status.consecutive_failures),
        status.schedule is not None and status.schedule.problem is not None,
        *((one.type, one.status, one.reason, one.message) for one in status.conditions),
    )


def _is_first_start(old: JobStatus, new: JobStatus) -> bool:
    ready = conditions.find(new.conditions, "Ready")
    return (
        old.observed_generation == 0
        and new.phase == "starting"
        and not new.plans
        and (ready is not None and ready.reason == "Starting")
    )


def _awaits_starts(bundle: Bundle) -> bool:
    """Whether the status of the bundle is that of one whose jobs start.

    With a policy, with several jobs of one entry, and with jobs that use addresses, it depends on their nodes too.
    """
    return (
        bundle.spec.resilience_policy is None
        and not (bundle.status.members or bundle.status.uses)
        and not bundle.status.jobs.waiting
        and conditions.find(bundle.status.conditions, "Available") is not None
    )


def _wake_job_of(tx: Tx, migration: Migration) -> None:
    key = job_key(migration.spec.job)
    if key is not None:
        queue.enqueue(tx, Ref("job", key.wire, migration.project))


def _block_for_taints(tx: Tx, node: Node) -> None:
    dedicated = {f"dedicated={taint.value}" for taint in node.spec.taints}
    blocked = {row.reason for row in ledger.block_rows(tx, node.name) if not row.cause}
    for reason in sorted(dedicated - blocked):
        ledger.block(tx, node.name, reason)
    for reason in sorted(blocked - dedicated):
        if reason.startswith("dedicated="):
            ledger.unblock(tx, node.name, reason)


def after_delete(tx: Tx, resource: Resource[Any, Any]) -> None:
    """Delete what belongs to the resource: facts of a node, instances of a job, allocations of a reservation.

    The migrations of a job are woken: they have nothing to move any more.
    """
    match resource.ref.kind:
        case "node":
            _leave_services(tx, resource.name)
            ledger.drop_node(tx, resource.name, resource.spec.pool)
            nodes.drop_facts(tx, resource.name)
            node_credentials.revoke_node(tx, resource.name)
            tx.write(_forget_machine, {"n": resource.name})
            if resource.spec.spare is not None:
                queue.enqueue(tx, Ref("spare-pool", resource.spec.pool))
            if INTERRUPTION_LABEL in resource.labels:
                queue.enqueue(tx, Ref("interruption", resource.name))
        case "job":
            nodes.drop_instances(tx, resource.uid)
            move_slots.free(tx, resource.uid)
            for migration in tx.execute(_labelled, {"k": "migration", "l": JOB_UID_LABEL, "v": resource.uid}).all():
                queue.enqueue(tx, Ref("migration", migration.name, migration.project))
        case "reservation":
            for allocation in ledger.list_allocations(tx, uid=resource.uid):
                ledger.release(tx, allocation.id)
        case "interruption":
            ledger.unblock(tx, resource.name, ledger.DRAINING, str(resource.ref))
        case "pool":
            catalogs.drop(tx, resource.name)
        case "template":
            _wake_users(tx, resource)


def last_finalizers(tx: Tx, resource: Resource[Any, Any]) -> tuple[str, ...]:
    """Finalizers that a resource gets when its deletion is requested: node services stop first on a node."""
    if resource.ref.kind != "node" or SERVICES_FINALIZER in resource.finalizers:
        return ()
    served = any(claim.service for claim in ledger.list_allocations(tx, node=resource.name))
    return (SERVICES_FINALIZER,) if served else ()


def _leave_services(tx: Tx, node: str) -> None:
    """Release the claims of node services on a node that was deleted without its cleanup."""
    for claim in ledger.list_allocations(tx, node=node):
        if claim.service:
            ledger.release(tx, claim.id)
            queue.enqueue(tx, claim.owner)
    _wake_services(tx)


def _wake_services(tx: Tx) -> None:
    for service in tx.execute(_services).all():
        queue.enqueue(tx, Ref("node-service", service.name))


def _wake_users(tx: Tx, template: Resource[Any, Any]) -> None:
    """Wake the bundles of the project that use the template, and the spares that hold its images."""
    for user in template_users.find(tx, template.ref):
        queue.enqueue(tx, user)
