"""Instance IDs, and the state of each of a job's instances."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.controllers.fleet import node_loss
from rmctl.controllers.fleet.node_loss import may_replace_lost_instance
from rmctl.controllers.kinds.job.core.view import JobView, NodeState
from rmctl.resources.kinds.job import JobSpec, JobStatus
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.effect_kinds import START_JOB

REPORT_TIMEOUT_SECONDS = 60.0
"""How long to wait for an agent to report an instance that it has started, before treating the instance as missing."""


class InstanceId(NamedTuple):
    uid: str
    generation: int
    attempt: int

    def __str__(self) -> str:
        return _format_id(self.uid, self.generation, self.attempt)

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
    def files_key_prefix(self) -> str:
        """The key prefix of this instance's WriteFiles effects."""
        return f"files/{self.generation}/{self.attempt}/"

    @property
    def stop_key(self) -> str:
        return f"stop/{self.generation}/{self.attempt}"


def parse_id(text: str) -> InstanceId:
    """Parse an instance ID. Raises ValueError if it is malformed."""
    uid, generation, attempt = text.rsplit(".", 2)
    return InstanceId(uid, int(generation), int(attempt))


def wanted(uid: str, status: JobStatus) -> str:
    """Return the ID of the job's desired instance."""
    return _format_id(uid, status.run_generation, status.attempt)


def _format_id(uid: str, generation: int, attempt: int) -> str:
    return f"{uid}.{generation}.{attempt}"


class NotStarted(NamedTuple):
    """Capacity is allocated, but no start command has been issued."""


class StartSent(NamedTuple):
    """The start command has been issued, but the agent has not reported the instance yet."""

    record: EffectRecord


class StartUnknown(NamedTuple):
    """The outcome of the start is unknown."""

    record: EffectRecord


class Running(NamedTuple):
    row: Instance


class StartRefused(NamedTuple):
    """The agent rejected the start command."""

    record: EffectRecord


class Exited(NamedTuple):
    row: Instance


class Missing(NamedTuple):
    """The instance was started, but its agent has no record of it."""


class NodeLost(NamedTuple):
    """The node is lost, and the job's `onDisconnect` policy allows a replacement."""

    may_return: bool
    """The process may be alive, and could be adopted if the node comes back."""


InstanceState = NotStarted | StartSent | StartUnknown | Running | StartRefused | Exited | Missing | NodeLost


def state_of(
    allocation: Allocation, spec: JobSpec, view: JobView, now: float, *, is_awaited: bool = False
) -> InstanceState:
    """Return the instance's state. The agent's report takes precedence over the effect's outcome.

    With `is_awaited`, the last known state stands although the node is lost.
    """
    row = view.instance(allocation.instance)
    if row is not None and not row.alive:
        return Exited(row) if spec.gang_size is None else _state_of_exited_member(row, view)
    key = parse_id(allocation.instance)
    start = start_of(view, allocation.instance)
    if start is None and row is None:
        return NotStarted()
    if row is None and start is not None and start.state == "rejected":
        return StartRefused(start)
    node = view.node(allocation.node)
    if (node.lost or not node.connected) and not is_awaited:
        loss = find_loss(node, spec, now, is_fenced=node_loss.fenced(start))
        if loss is not None:
            return loss
    if row is not None:
        return Running(row)
    assert start is not None
    if start.state == "indeterminate":
        return StartUnknown(start)
    return Missing() if _is_missing(start, key, view, now) else StartSent(start)


def _state_of_exited_member(row: Instance, view: JobView) -> InstanceState:
    """Tell a gang member's exit from a rejected start.

    An agent that cannot launch a prepared instance reports it as exited, possibly before it rejects the command.
    """
    begin = view.effects.get(parse_id(row.id).begin_key)
    if begin is None or begin.cancelled or row.started_at is not None:
        return Exited(row)
    if begin.state == "rejected":
        return StartRefused(begin)
    return StartSent(begin) if not begin.final and view.node(row.node).connected else Exited(row)


def stops_of(view: JobView, instance: str) -> list[EffectRecord]:
    key = parse_id(instance).stop_key
    return [record for record in view.effects.values() if record.key == key or record.key.startswith(f"{key}/")]


def start_of(view: JobView, instance: str) -> EffectRecord | None:
    """Return the start or prepare command that created an instance."""
    key = parse_id(instance)
    return view.effects.get(key.start_key) or view.effects.get(key.prepare_key)


def find_loss(node: NodeState, spec: JobSpec, now: float, *, is_fenced: bool) -> NodeLost | None:
    """Return None unless the node is lost, and the job's `onDisconnect` allows an instance on it to be replaced.

    With `replace`, an unfenced instance is lost as soon as its node disconnects while the machine is being terminated.
    A lost cloud instance is terminated only once its jobs have left, and may occupy the slot under `maxNodes` that its
    replacement needs. So its instances are no longer expected back when its termination is due.
    """
    is_terminating = node.terminating_since is not None
    gone = is_terminating and not (node.connected or node.may_reconnect)
    if gone and spec.on_disconnect == "replace" and not spec.node_service and not is_fenced:
        return NodeLost(may_return=False)
    if not node.lost or not (node.abandoned or may_replace_lost_instance(spec.on_disconnect, is_fenced=is_fenced)):
        return None
    return NodeLost(may_return=not is_fenced and is_expected_back(node, now))


def is_expected_back(node: NodeState, now: float) -> bool:
    """Return True if a lost node may still return, and report what became of its instances."""
    is_overdue = node.awaited_until is not None and now >= node.awaited_until
    return node.lost and not (node.abandoned or node.terminating_since is not None or is_overdue)


def _is_missing(start: EffectRecord, key: InstanceId, view: JobView, now: float) -> bool:
    """Return True if the instance is known not to exist, because its agent is connected but has not reported it."""
    node = view.node(start.target)
    if start.state != "applied" or node.silent or not node.connected:
        return False
    stop = view.effects.get(key.stop_key)
    if stop is not None and stop.final:
        return True
    return now >= report_due(start)


def report_due(start: EffectRecord) -> float:
    return (start.completed_at or start.created_at) + REPORT_TIMEOUT_SECONDS


def unconfirmed_starts(view: JobView) -> list[EffectRecord]:
    """Return the start commands whose nodes have not responded since they were sent. Each may have been executed."""
    return [
        start
        for start in view.effects.values()
        if start.kind == START_JOB and view.instance(start.request["instance"]) is None
        if not (node := view.node(start.target)).connected and node_loss.is_unconfirmed(start, node.heard_at)
        if not _cannot_have_arrived(node, start)
    ]


def _cannot_have_arrived(node: NodeState, start: EffectRecord) -> bool:
    """Return True if the start command never reached the node: its agent never connected, and no retry will follow."""
    return bool(node.machine) and start.final
