"""Nodes that have not connected since the server started, and the workloads whose state is therefore unknown.

Only the nodes are marked in the store. A workload keeps its stored status, on which rollouts and drains rely, and is
shown as unknown when it is read. A restart therefore writes no job.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from sqlalchemy import bindparam, select

from rmctl.resources import conditions
from rmctl.resources.conditions import condition
from rmctl.resources.instants import instant
from rmctl.resources.names import Ref, bundle_of
from rmctl.resources.reasons import UNHEARD, meaning_of
from rmctl.store import resources
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import allocations, changes, node_facts
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt

NOT_CONNECTED = "has not connected since the server started"
NOT_READY = condition("Ready", None, UNHEARD, NOT_CONNECTED)
WORKLOAD_KINDS = ("job", "bundle", "node-service", "address")
DOUBTED_CONDITIONS = ("Ready", "Available")
ROUNDING_SECONDS = 0.001
Workloads = Mapping[Ref, str]
"""Maps each workload to one of its nodes."""

_disconnected = select(node_facts.c.node).where(node_facts.c.connected == 0)
_is_node = (table.c.kind == "node", table.c.project == "")
_marked = select(table.c.name).where(*_is_node, table.c.status.like(bindparam("pattern")))
_unheard = prepared(_marked.where(table.c.name.in_(_disconnected)))
_just_heard = prepared(_marked.where(table.c.name.not_in(_disconnected)))
_MARK = {"pattern": f'%"reason":"{UNHEARD}"%'}
_written_since = prepared(
    select(table.c.name, table.c.status).where(*_is_node, table.c.resource_version > bindparam("r"))
)
_revision_time = prepared(select(changes.c.at).where(changes.c.revision == bindparam("r")))
_addresses = prepared(select(table.c.name, table.c.status).where(table.c.kind == "address", table.c.project == ""))
_jobs = select(allocations.c.node, allocations.c.owner_name, allocations.c.owner_project, allocations.c.service)
_jobs_on = prepared(_jobs.where(allocations.c.kind == "job", allocations.c.node == bindparam("n")))


def mark(tx: Tx, names: Iterable[str]) -> None:
    """Set Ready to Unknown on the nodes whose state is in doubt. A node's first reconcile after a Hello clears it."""
    for name in names:
        with suppress(Corrupt):  # a damaged row must not keep the server from starting
            node = resources.find(tx, Ref("node", name))
            ready = None if node is None else conditions.find(node.status.conditions, "Ready")
            if node is not None and ready is not None and is_in_doubt("node", ready.status, ready.reason):
                marked = tuple(NOT_READY if other is ready else other for other in node.status.conditions)
                resources.replace_status(tx, node, node.status.model_copy(update={"conditions": marked}))


def workloads(tx: Tx) -> Workloads:
    """Return the jobs on unheard nodes, their owners, and the addresses that those nodes hold."""
    return workloads_on(tx, [row.name for row in tx.execute(_unheard, _MARK)])


def workloads_on(tx: Tx, nodes: Collection[str]) -> Workloads:
    found: dict[Ref, str] = {}
    for node in sorted(nodes):
        for _, name, project, is_service in tx.execute(_jobs_on, {"n": node}):
            job = Ref("job", name, project)
            bundle = bundle_of(job)
            found.setdefault(job, node)
            found.setdefault(Ref("node-service", bundle.name) if is_service else bundle, node)
    for row in tx.execute(_addresses, {}) if nodes else ():
        with suppress(ValueError, LookupError, TypeError):  # the row's checksum has not been verified
            found[Ref("address", row.name)] = min(set(json.loads(row.status)["holders"]).intersection(nodes))
    return found


def changed_since(tx: Tx, revision: int) -> Workloads:
    """Return the workloads whose node has become ready or unready after this revision.

    A Hello has no revision, so this includes the nodes that have connected but have not been reconciled yet.
    """
    names = {row.name for row in tx.execute(_just_heard, _MARK)}
    if (since := tx.execute(_revision_time, {"r": revision + 1}).scalar_one_or_none()) is not None:
        rows = tx.execute(_written_since, {"r": revision}).all()
        names |= {row.name for row in rows if _ready_since(row.status) >= since - ROUNDING_SECONDS}
    return workloads_on(tx, names)


def _ready_since(status: str) -> float:
    with suppress(ValueError, LookupError, TypeError):  # the row's checksum has not been verified
        ready = [entry for entry in json.loads(status)["conditions"] if entry["type"] == "Ready"]
        return instant(ready[0]["lastTransitionTime"])
    return 0.0


def is_in_doubt(kind: str, status: str, reason: str) -> bool:
    """Return True if only the agent could confirm this Ready condition. Other problems stay visible."""
    return status == "True" or (kind in ("job", "node") and meaning_of(kind, reason).needs_agent)


def doubt(kind: str, node: str) -> dict[str, str]:
    """Return the fields that replace those of a workload's `DOUBTED_CONDITIONS`."""
    subject = {"job": "was running on", "address": "was held by"}.get(kind, "a job was running on")
    return {"status": "Unknown", "reason": "NodeSilent", "message": f"{subject} {node}, which {NOT_CONNECTED}"}
