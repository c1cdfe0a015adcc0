"""Converts resources to their API representation, adding the last heartbeat and agent version to nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from rmctl.api.http.envelope import DEFAULT_PROJECT
from rmctl.api.http.presenters.base import Tiers
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.node import NodeStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.resource import Resource
from rmctl.resources.wire import to_wire
from rmctl.store import nodes, resources
from rmctl.store.db.transaction import Tx

CORRUPT = "its database row is corrupt"
"""The message for a row that does not match its checksum."""


def recovery_hint(ref: Ref) -> str:
    """Return a hint on how to recover from a corrupt row."""
    option = f" -p {ref.project}" if ref.project not in ("", DEFAULT_PROJECT) else ""
    return f"restore a backup with rmctl restore, or remove it with rmctl delete{option} {ref} --force --reason WHY"


def show(tx: Tx, resource: Resource[Any, Any]) -> Document:
    """Return a resource in wire format, adding the last heartbeat and agent version if it is a node.

    Heartbeats are stored separately, so that they do not bump the node's revision.
    """
    return with_agent_facts(tx, to_wire(resource))


def with_live_status(tx: Tx, resource: Resource[Any, Any]) -> Resource[Any, Any]:
    """Like `show`, but return a typed resource."""
    if resource.ref.kind != "node":
        return resource
    return replace(resource, status=NodeStatus.model_validate(show(tx, resource)["status"]))


def with_agent_facts(tx: Tx, document: Document) -> Document:
    """Like `show`, for a document that is already in wire format."""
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


def read_tiers(tx: Tx) -> Tiers:
    return {pool.name: tier.name for pool in resources.list_all(tx, "pool") if (tier := pool.spec.fixed_tier)}
