"""The processes that a restored server cannot adopt. Their jobs must not start again until they have exited.

A job that was created since the backup gets another UID when it is reapplied, so a stray is matched by its job's name.
Agents do not report an instance's project, so a job of that name in another project waits too.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rmctl.controllers.fleet.node_loss import may_replace_lost_instance
from rmctl.resources.canonical_json import without
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Deferred, EffectRecord
from rmctl.store import resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

PREFIX = "restoreStrays/"
"""Metadata key prefix, followed by a node name. The value maps instance IDs to job names."""
STARTS = ("StartJob", "PrepareJob", "StartPreparedJob", "StartSlots")
RETRY_SECONDS = 1.0
LOST_RETRY_SECONDS = 5.0


def record(tx: Tx, node: str, unwanted: Iterable[Instance], *, is_first_hello: bool) -> None:
    """A node's first Hello after a restore lists its strays. Later ones show which of them are left."""
    known = meta.find(tx, PREFIX + node) or {}
    strays = {each.id: each.job for each in unwanted if is_first_hello or each.id in known}
    if strays != known:
        _put(tx, node, strays)


def forget(tx: Tx, exited: Instance) -> None:
    known = meta.find(tx, PREFIX + exited.node) or {}
    if exited.id in known:
        _put(tx, exited.node, without(known, exited.id))


def defer_starts(tx: Tx, effects: Sequence[EffectRecord]) -> dict[str, Deferred]:
    """Return, by effect ID, the starts that would run a job beside its stray."""
    deferrals = {}
    for key, strays in meta.list_by_prefix(tx, PREFIX).items():
        jobs = set(strays.values())
        for start in (each for each in effects if each.kind in STARTS and each.owner.name in jobs):
            if (deferral := _find_deferral(tx, start, key.removeprefix(PREFIX))) is not None:
                deferrals[start.id] = deferral
    return deferrals


def _find_deferral(tx: Tx, start: EffectRecord, node_name: str) -> Deferred | None:
    node = resources.by_name(tx, Node, node_name)
    job = resources.by_uid(tx, start.uid)
    if node is None or node.status.given_up or not isinstance(job, Job):
        return None
    message = f"its process from before the server's restore has yet to exit on {node.name}"
    if node.status.phase != "lost":
        return Deferred(message, RETRY_SECONDS)
    if may_replace_lost_instance(job.spec.on_disconnect, is_fenced=False):
        return None
    return Deferred(f"{message}. If that machine is off, run {quoted('node lost', node.name)}", LOST_RETRY_SECONDS)


def _put(tx: Tx, node: str, strays: dict[str, str]) -> None:
    if strays:
        meta.put(tx, PREFIX + node, strays)
    else:
        meta.remove(tx, PREFIX + node)
