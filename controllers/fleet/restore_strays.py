"""The processes that a restored server cannot adopt. Their jobs must not start again until they have exited.

A job that was created since the backup gets another UID when it is reapplied, so a stray is matched by its job's name.
Agents do not report an instance's project, so a job of that name in another project waits too.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence

from rmctl.controllers.fleet.node_loss import may_replace_lost_instance
from rmctl.resources.canonical_json import without
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Deferred, EffectRecord
from rmctl.resources.records.effect_kinds import START_JOB, STARTS
from rmctl.store import nodes, pauses, resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import epochs

PREFIX = "restoreStrays/"
"""Metadata key prefix, followed by a node name. The value maps instance IDs to job names."""
RETRY_SECONDS = 1.0
LOST_RETRY_SECONDS = 5.0
EXITED_SINCE_BACKUP = "exited after the backup was taken"
NOT_EXITED = "its process from before the server's restore has yet to exit on {node}"
UNHEARD = "it may be running on {node}, which has not connected since the server's restore"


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


def is_exclusive(start: EffectRecord) -> bool:
    """Return True if the start's job must never run twice."""
    return start.request.get("spec", {}).get("onDisconnect") in ("hold", "stop")


def defer_starts(tx: Tx, effects: Sequence[EffectRecord]) -> dict[str, Deferred]:
    """Return, by effect ID, the starts that could run a job beside its stray."""
    starts = [effect for effect in effects if effect.kind in STARTS]
    return dict((*_wait_for_unheard_nodes(tx, starts), *_wait_for_strays(tx, starts)))


def _wait_for_strays(tx: Tx, starts: Sequence[EffectRecord]) -> Iterator[tuple[str, Deferred]]:
    for key, strays in meta.list_by_prefix(tx, PREFIX).items():
        node = resources.by_name(tx, Node, key.removeprefix(PREFIX))
        names = set(strays.values())
        for start, job in _with_jobs(tx, (each for each in starts if each.owner.name in names)):
            if node is not None and _may_be_running(job, node):
                yield start.id, _defer(NOT_EXITED, node)


def _wait_for_unheard_nodes(tx: Tx, starts: Sequence[EffectRecord]) -> Iterator[tuple[str, Deferred]]:
    """A job that was not found running when the server was resumed may be on any node that has yet to connect.

    If it is, the start keeps waiting until the job has adopted or stopped that instance.
    """
    exclusive = [each for each in starts if is_exclusive(each)]
    if not exclusive or not (resumed_at := pauses.get_resume_time(tx)):
        return
    epoch = epochs.get_number(tx)
    unheard = [facts.node for facts in nodes.all_facts(tx) if facts.epoch != epoch]
    for start, job in _with_jobs(tx, exclusive):
        is_moving = job.status.move is not None and not job.status.move.is_finished
        if is_moving or job.spec.node_service or not _was_missing(job, start, resumed_at, unheard):
            continue
        suspects = dict.fromkeys(unheard, UNHEARD)
        if start.kind == START_JOB:
            suspects |= {row.node: NOT_EXITED for row in nodes.list_instances(tx, uid=job.uid) if row.alive}
        for name, problem in suspects.items():
            node = resources.by_name(tx, Node, name)
            if node is not None and node.spec.pool == job.spec.pool and _may_be_running(job, node):
                yield start.id, _defer(problem, node)
                break


def _was_missing(job: Job, start: EffectRecord, resumed_at: float, unheard: Container[str]) -> bool:
    """Return True if the job has not been seen running since the resume. A new job may be a reapplied one."""
    last = job.status.last_exit
    if not job.status.ever_ran or start.created_at <= resumed_at:
        return True
    if last is None:
        return False
    if last.node in unheard:  # the exit was inferred from the loss of that node
        return True
    return last.at <= resumed_at or last.reason == EXITED_SINCE_BACKUP


def _with_jobs(tx: Tx, starts: Iterable[EffectRecord]) -> Iterator[tuple[EffectRecord, Job]]:
    for start in starts:
        if isinstance(job := resources.by_uid(tx, start.uid), Job):
            yield start, job


def _may_be_running(job: Job, node: Node) -> bool:
    """A stray's start is not on record, so there is no evidence that it is fenced."""
    if node.status.phase == "lost" and may_replace_lost_instance(job.spec.on_disconnect, is_fenced=False):
        return False
    return not node.status.given_up


def _defer(template: str, node: Node) -> Deferred:
    problem, is_lost = template.format(node=node.name), node.status.phase == "lost"
    if is_lost or template == UNHEARD:
        problem += f". If that machine is off, run {quoted('node lost', node.name)}"
    return Deferred(problem, LOST_RETRY_SECONDS if is_lost else RETRY_SECONDS)


def _put(tx: Tx, node: str, strays: dict[str, str]) -> None:
    if strays:
        meta.put(tx, PREFIX + node, strays)
    else:
        meta.remove(tx, PREFIX + node)
