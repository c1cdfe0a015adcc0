"""The instances of a job: their ids, and the state of each."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.controllers.kinds.job.view import START, JobView, NodeState
from rmctl.controllers.node_loss import fenced, gives_up_lost_instance
from rmctl.resources.kinds.job import JobSpec, JobStatus
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import CANCELLED, EffectRecord

REPORT_SECONDS = 60.0
"""An agent reports an instance right after its start. Without a report for this long it does not know the instance."""
RECHECK_SECONDS = 5.0


class InstanceId(NamedTuple):
    uid: str
    generation: int
    attempt: int

    def __str__(self) -> str:
        return f"{self.uid}.{self.generation}.{self.attempt}"

    @property
    def start_key(self) -> str:
        return f"start/{self.generation}/{self.attempt}"

    @property
    def prepare_key(self) -> str:
        return f"prepare/{self.generation}/{self.attempt}"

    @property
    def begin_key(self) -> str:
        return f"begin/{self.generation}/{self.attempt}"

    @property
    def files_key(self) -> str:
        """The beginning of the keys of writes to this instance."""
        return f"files/{self.generation}/{self.attempt}/"

    @property
    def stop_key(self) -> str:
        return f"stop/{self.generation}/{self.attempt}"


def read(text: str) -> InstanceId:
    """Parse an instance id. Raises ValueError."""
    uid, generation, attempt = text.rsplit(".", 2)
    return InstanceId(uid, int(generation), int(attempt))


def wanted(uid: str, status: JobStatus) -> str:
    """The id of the instance that the job is to have."""
    return str(InstanceId(uid, status.run_generation, status.attempt))


class NotStarted(NamedTuple):
    """Capacity is claimed; the start has not been ordered."""


class StartSent(NamedTuple):
    """The start is ordered, and the agent has not reported the instance yet."""

    record: EffectRecord


class StartUnknown(NamedTuple):
    """The outcome of the start is unknown."""

    record: EffectRecord


class Running(NamedTuple):
    row: Instance


class StartRefused(NamedTuple):
    """The agent refused the start."""

    record: EffectRecord


class Exited(NamedTuple):
    row: Instance


class Missing(NamedTuple):
    """The instance was started, and its agent does not know it."""


class NodeLost(NamedTuple):
    """The node is lost, and the job's `onDisconnect` rule gives the instance up."""


InstanceState = NotStarted | StartSent | StartUnknown | Running | StartRefused | Exited | Missing | NodeLost
ENDED = (StartRefused, Exited, Missing, NodeLost)
"""States in which no process is left, so that the claim can be released."""


def state_of(claim: Allocation, spec: JobSpec, view: JobView, now: float) -> InstanceState:
    """The agent's report takes precedence over the outcome of the effect."""
    row = view.instance(claim.instance)
    if row is not None and not row.alive:
        return Exited(row)
    key = read(claim.instance)
    start = start_of(view, claim.instance)
    if start is None and row is None:
        return NotStarted()
    if row is None and start is not None and start.state == "rejected":
        return StartRefused(start)
    if is_given_up(view.node(claim.node), spec, start):
        return NodeLost()
    if row is not None:
        return Running(row)
    assert start is not None
    if start.state == "indeterminate":
        return StartUnknown(start)
    return Missing() if _is_missing(start, key, view, now) else StartSent(start)


def may_have_started(state: InstanceState | None) -> bool:
    """Whether the instance may be alive. A start that has never been attempted is not."""
    return isinstance(state, Running | StartUnknown) or (isinstance(state, StartSent) and state.record.attempts > 0)


def start_of(view: JobView, instance: str) -> EffectRecord | None:
    """The order that created an instance: to start it, or to prepare it."""
    key = read(instance)
    return view.effects.get(key.start_key) or view.effects.get(key.prepare_key)


def is_given_up(node: NodeState, spec: JobSpec, start: EffectRecord | None) -> bool:
    """Whether an instance on this node counts as ended because the node is lost.

    With `replace` there is no need to wait for that once a machine that is being terminated has disconnected.
    """
    gone = node.terminating_since is not None and not node.connected
    if gone and spec.on_disconnect == "replace" and not spec.node_service:
        return True
    return node.lost and (node.given_up or gives_up_lost_instance(spec.on_disconnect, start))


def _is_missing(start: EffectRecord, key: InstanceId, view: JobView, now: float) -> bool:
    """Only the silence of a connected agent shows that an instance does not exist."""
    node = view.node(start.target)
    if start.state != "applied" or node.silent or not node.connected:
        return False
    stop = view.effects.get(key.stop_key)
    if stop is not None and stop.final:
        return True
    return now >= _report_due(start)


def next_start_check(start: EffectRecord, now: float) -> float | None:
    """When to check again a start without a reported instance: once the report is overdue, then every few seconds."""
    return None if start.state != "applied" else max(_report_due(start), now + RECHECK_SECONDS)


def _report_due(start: EffectRecord) -> float:
    return (start.completed_at or start.created_at) + REPORT_SECONDS


def may_be_alive(node: NodeState, start: EffectRecord | None) -> bool:
    """Whether an instance may be alive on a node that does not report it."""
    return not node.given_up and not (node.lost and fenced(start))


def unconfirmed_starts(view: JobView) -> list[EffectRecord]:
    """Starts sent to nodes that have not been heard since: each may have created an instance."""
    return [
        start
        for start in view.effects.values()
        if start.kind == START and start.attempts and (start.state != "rejected" or start.code == CANCELLED)
        if view.instance(start.request["instance"]) is None and _silent_since_start(view.node(start.target), start)
        if not _cannot_have_arrived(view.node(start.target), start)
    ]


def _cannot_have_arrived(node: NodeState, start: EffectRecord) -> bool:
    """The launched instance's agent has never connected, and no attempt is left that could reach it if it does."""
    return bool(node.machine) and start.final


def _silent_since_start(node: NodeState, start: EffectRecord) -> bool:
    return not node.connected and node.heard_at < (start.completed_at or start.started_at or start.created_at)
