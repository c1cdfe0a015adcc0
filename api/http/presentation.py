"""Converts resources to their API representation, adding what is known about their agents."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.resource import ManagedResource
from rmctl.resources.status import health
from rmctl.resources.wire import to_wire
from rmctl.store import nodes, resources
from rmctl.store.capacity import unheard
from rmctl.store.db.transaction import Tx

CORRUPT = "its database row is corrupt"
"""The message for a row that does not match its checksum."""


def recovery_hint(ref: Ref) -> str:
    """Return a hint on how to recover from a corrupt row."""
    return (
        f"restore a backup with rmctl restore, or remove it with {command('delete', ref, '--force', '--reason', 'WHY')}"
    )


def show(tx: Tx, resource: ManagedResource[Any, Any]) -> Document:
    """Return a resource in wire format, adding the last heartbeat and agent version if it is a node.

    Heartbeats are stored separately, so that they do not bump the node's revision. A workload on an unheard node is
    shown as unknown, except in the response to a write.
    """
    document = with_agent_facts(tx, to_wire(resource))
    return document if tx.writable else doubted(document, read_unheard(tx, resource.ref.kind))


def with_live_status(tx: Tx, resource: ManagedResource[Any, Any]) -> ManagedResource[Any, Any]:
    """Like `show`, but return a typed resource."""
    return _with_status(resource, show(tx, resource)) if resource.ref.kind == "node" else as_shown(tx, [resource])[0]


def as_shown(tx: Tx, stored: Iterable[ManagedResource[Any, Any]]) -> list[ManagedResource[Any, Any]]:
    """Apply `doubted` to typed resources. Pass every workload through this before presenting it."""
    workloads = unheard.workloads(tx)
    return [_with_status(each, doubted(to_wire(each), workloads)) if each.ref in workloads else each for each in stored]


def _with_status(resource: ManagedResource[Any, Any], document: Document) -> ManagedResource[Any, Any]:
    return replace(resource, status=resource.status.model_validate(document["status"]))


def read_unheard(tx: Tx, kind: str) -> unheard.Workloads:
    return unheard.workloads(tx) if kind in unheard.WORKLOAD_KINDS else {}


def doubted(document: Document, workloads: unheard.Workloads) -> Document:
    """Return a workload as unknown if its state depends on an unheard node."""
    if not workloads:
        return document
    kind, metadata, status = document["kind"], document["metadata"], document.get("status") or {}
    node = workloads.get(Ref(kind, metadata["name"], metadata.get("namespace", "")))
    if node is None:
        return document
    verdict = health.assess(kind, health.from_wire(status.get("conditions", ())))
    if not unheard.is_in_doubt(kind, verdict.status, verdict.reason):
        return document
    conditions = [
        entry | unheard.doubt(kind, node) if entry["type"] in unheard.DOUBTED_CONDITIONS else entry
        for entry in status["conditions"]
    ]
    return {**document, "status": {**status, "conditions": conditions}}


def with_agent_facts(tx: Tx, document: Document) -> Document:
    """Add the last heartbeat and agent version if the document is a node."""
    if document.get("kind") != "node":
        return document
    return add_agent_facts(document, nodes.facts(tx, document["metadata"]["name"]))


def add_agent_facts(document: Document, facts: NodeFacts | None) -> Document:
    if facts is None:
        return document
    reported: Document = {"lastHeartbeat": rfc3339(float(int(facts.last_heartbeat)))}
    if facts.inventory.agent_version:
        reported["agentVersion"] = facts.inventory.agent_version
    return {**document, "status": {**document.get("status", {}), **reported}}


def read_tiers(tx: Tx) -> dict[str, str]:
    return {pool.name: tier.name for pool in resources.list_all(tx, "pool") if (tier := pool.spec.fixed_tier)}
