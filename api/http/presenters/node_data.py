"""Warnings and suggested commands for a node that is unavailable and may hold data."""

from __future__ import annotations

from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.resources.commands import command
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.messages import abridged
from rmctl.store import resources
from rmctl.store.capacity import volumes
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.resource_rows import AnyResource

MAX_NAMED_VOLUMES = 20


def warn_of_abandoned_data(tx: Tx, before: AnyResource, after: AnyResource) -> list[str]:
    """Return a warning if the write declares a node lost while it holds data."""
    if not declares_lost(before, after):
        return []
    data = _describe_data(tx, after.name)
    outcome = "the jobs that use it wait until it is restored or reset if it is persistent, or else start empty"
    return [f"abandoning the data on {after.ref}: {data}; {outcome}"] if data else []


def declares_lost(before: AnyResource, after: AnyResource) -> bool:
    return after.annotations.get(LOST_ANNOTATION) not in (None, before.annotations.get(LOST_ANNOTATION))


def mark_lost_command(tx: Tx, node: str) -> str:
    """Suggest declaring the node lost. The data is not named, because it may belong to other projects."""
    stored = resources.by_name(tx, Node, node)
    if stored is not None and stored.status.is_shutting_down:  # declaring it lost could run its jobs twice
        return f"{command('get', stored.ref, '-w')}   # its instance is shutting down"
    cost = "; this abandons the data on it" if _describe_data(tx, node) else ""
    return f"{command('node lost', node)}   # if it will not come back{cost}"


def next_steps(tx: Tx, job: Job) -> tuple[str, ...]:
    """Suggest commands for an unschedulable job whose data is on an unresponsive, draining or cordoned node."""
    node = resources.by_name(tx, Node, job.data_node) if job.data_node else None
    if node is None or node.status.given_up:
        return ()
    if node.status.is_unresponsive:
        return (command("describe", node.ref), mark_lost_command(tx, node.name))
    if node.deleting or node.status.terminate is not None:  # it cannot be uncordoned
        return (command("why", node.ref),)
    return uncordon_steps(node)


def uncordon_steps(node: Node) -> tuple[str, ...]:
    return (command("uncordon", node.name),) if node.status.is_cordoned_by_drain or node.spec.cordoned else ()


def holds_data(tx: Tx, node: str) -> bool:
    return bool(_describe_data(tx, node))


def _describe_data(tx: Tx, node: str) -> str:
    """List the volumes on the node, or return an empty string if there are none."""
    try:
        data = volumes.list_data_on(tx, node)
    except Corrupt:  # a damaged row must not prevent recovery from a lost node
        return "they cannot be listed, because a job or volume is unreadable"
    return abridged([item.describe() for item in data], MAX_NAMED_VOLUMES)
