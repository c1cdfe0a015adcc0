"""The stored state of an array: its attempts, its slots and its totals."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Literal, NamedTuple

from rmctl.resources.records.exits import ExitCause, exit_status

SLOT_KEY = "slot"
"""The instance key of every slot."""
MAX_STORED_OUTPUTS = 1000
"""The number of failed tasks per array whose output tail the server retains."""
TaskState = Literal["pending", "running", "completed", "failed", "retried"]
"""The state of an attempt. Every attempt except a task's latest is `retried`."""
LISTED_STATES = ("completed", "failed", "running", "pending")
"""The states of a task, which are those of its latest attempt."""
SlotState = Literal["placed", "open", "closing", "stopping", "evicting", "killing", "ended"]
"""The state of a slot.

A `placed` slot has an allocation, but has not been started. An `open` slot accepts batches, and a `closing` slot has
been told that no more will follow. `stopping` interrupts the running task on an operator's request, and `evicting`
because the slot has lost its capacity, as does `killing`, which no longer waits after the task's warning.
An `ended` slot is waiting for its allocation to be released.
"""
LOST_CAUSES: frozenset[ExitCause] = frozenset({"shimLost", "nodeLost", "fenced"})
NAMED_CAUSES: dict[str, str] = {
    **dict.fromkeys(LOST_CAUSES, "Lost"),
    **dict.fromkeys(("evicted", "nodeShutdown", "engineRestarted"), "Evicted"),
    "timeLimit": "TimeLimit",
    "outOfMemory": "OutOfMemory",
    "internalError": "InternalError",
    "stopped": "Stopped",
    "cancelled": "Cancelled",
    "requeued": "Requeued",
}


class TaskAttempt(NamedTuple):
    """One attempt at a task. `failures` is the number of retries that earlier attempts have used."""

    task: int
    attempt: int
    failures: int = 0


class TaskRow(NamedTuple):
    """An attempt, the slot that it was assigned to, and its result.

    The `node` of a pending retry is where the previous attempt failed.
    """

    task: int
    attempt: int
    failures: int
    state: TaskState
    generation: int | None = None
    slot: int | None = None
    node: str | None = None
    code: int | None = None
    signal: int | None = None
    cause: ExitCause | None = None
    reason: str | None = None
    started_at: float | None = None
    ran_seconds: float | None = None
    log_begin: int | None = None
    log_end: int | None = None
    peak_memory_bytes: int | None = None

    @property
    def result(self) -> str:
        """How the attempt ended, such as `exit 1` or `Lost`. Empty if it has not ended."""
        return "" if self.cause is None else NAMED_CAUSES.get(self.cause) or exit_status(self.code, self.signal)


class Slot(NamedTuple):
    """An allocation and an instance that run an array's tasks one at a time. Slot numbers are never reused."""

    uid: str
    number: int
    generation: int
    node: str
    state: SlotState = "placed"
    version: str = ""
    """A digest of the spec that the slot was placed with."""
    fenced: bool = False
    """Whether its agent stops the slot before the node is declared lost."""
    batch: int = 0
    """The number of its latest batch."""
    attempts: tuple[TaskAttempt, ...] = ()
    """The attempts in that batch that have no result yet."""
    task_seconds: float | None = None
    """The average duration of its latest tasks. None until it has run one."""
    rejection: str = ""
    """The rejection code, if its agent refused to start it."""
    reason: str = ""
    """Why it ended, if it was not asked to."""

    @property
    def instance(self) -> str:
        """The ID of both its instance and its allocation."""
        return slot_instance(self.uid, self.generation, self.number)


def slot_instance(uid: str, generation: int, number: int) -> str:
    return f"{uid}.{generation}.{number}"


class TaskCounts(NamedTuple):
    """An array's totals. Tasks get their first row in index order, and `issued` is the number that have one."""

    uid: str
    issued: int = 0
    running: int = 0
    completed: int = 0
    failed: int = 0
    last_slot: int = 0

    @property
    def requeued(self) -> int:
        """The number of pending tasks that have a row."""
        return self.issued - self.running - self.completed - self.failed

    def pending(self, total: int) -> int:
        return total - self.running - self.completed - self.failed


def describe_counts(counts: Mapping[str, int]) -> str:
    """Return the number of tasks in each state, as in `480 completed, 1 failed, 3 pending`."""
    return ", ".join(f"{counts[state]} {state}" for state in LISTED_STATES if counts.get(state))


def describe_parameters(parameters: Mapping[str, object]) -> str:
    """Return a task's parameters, as in `lr=2 seed=7`."""
    texts = (value if isinstance(value, str) else json.dumps(value) for value in parameters.values())
    return " ".join(f"{name}={text}" for name, text in zip(parameters, texts, strict=True))
