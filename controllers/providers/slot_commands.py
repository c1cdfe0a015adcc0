"""The commands that start an array's slots and give them tasks, and the effect requests that they are built from.

Each command covers all of one job's affected slots on one node. A StartSlots request is a `StartRequest` plus `slots`.
A RunTasks request contains only `slots`.
"""

from __future__ import annotations

from dataclasses import dataclass

from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.effect_kinds import RUN_TASKS
from rmctl.resources.records.task_report import Task, TaskBatch


@dataclass(frozen=True)
class SlotCommand:
    """What one slot should do next: run `batch`, or stop if that is None."""

    instance: str
    batch: TaskBatch | None = None
    ends_warning: bool = False
    """Set on a second stop, which sends SIGTERM before the warning's time is over."""
    devices: tuple[str, ...] = ()
    gpu_index: int | None = None
    """Like `devices`, this is set only when the slot is started."""
    warn_seconds: float | None = None
    """Set if the stop begins with the running task's warning: the time until SIGTERM."""

    @property
    def number(self) -> int:
        return slot_number(self.instance)

    @property
    def key(self) -> str:
        """The key of an effect that begins with this command. No slot receives the same command twice."""
        if self.batch is None:
            return f"{'term' if self.ends_warning else 'stop'}/{self.number}"
        return f"tasks/{self.number}/{self.batch.number}"

    def to_document(self) -> Document:
        document: Document = {
            "instance": self.instance,
            "endsWarning": self.ends_warning,
            "devices": list(self.devices),
        }
        if (batch := self.batch) is not None:
            tasks = [[task.index, task.attempt, task.parameters] for task in batch.tasks]
            document |= {"batch": batch.number, "tasks": tasks, "last": batch.last, "outputs": batch.send_outputs}
        document = {name: value for name, value in document.items() if value}
        numbers = {"gpuIndex": self.gpu_index, "warnSeconds": self.warn_seconds}
        return document | {name: value for name, value in numbers.items() if value is not None}

    @classmethod
    def from_document(cls, document: Document) -> SlotCommand:
        batch = None
        if "batch" in document:
            tasks = tuple(Task(*task) for task in document.get("tasks", ()))
            batch = TaskBatch(document["batch"], tasks, last="last" in document, send_outputs="outputs" in document)
        devices = tuple(document.get("devices", ()))
        gpu_index, warn_seconds = document.get("gpuIndex"), document.get("warnSeconds")
        return cls(document["instance"], batch, "endsWarning" in document, devices, gpu_index, warn_seconds)


def slot_number(instance: str) -> int:
    """Return the number in a slot's instance ID, or 0 if the ID is malformed."""
    digits = instance.rpartition(".")[2]
    return int(digits) if digits.isascii() and digits.isdigit() and len(digits) < 10 else 0


def slot_commands(effect: EffectRecord) -> tuple[SlotCommand, ...]:
    return tuple(map(SlotCommand.from_document, effect.request["slots"]))


def is_stop(effect: EffectRecord) -> bool:
    """Return True if the effect only stops slots."""
    return effect.kind == RUN_TASKS and all("batch" not in slot for slot in effect.request["slots"])


def instances_of(effect: EffectRecord) -> list[str]:
    """Return the IDs of the slots that an effect addresses. Empty for any other kind of effect."""
    return [slot["instance"] for slot in effect.request.get("slots", ())]
