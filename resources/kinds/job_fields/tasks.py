"""Arrays: the tasks that one job runs, and their progress."""

from __future__ import annotations

import math
from typing import Annotated

from pydantic import BeforeValidator, Field, model_validator

from rmctl.resources.errors import InvalidField
from rmctl.resources.kinds.job_fields.parameters import Parameter
from rmctl.resources.model import Frozen, Instant, Int, Text

MAX_TASKS = 1_000_000
MAX_SLOTS = 10_000
"""The maximum number of an array's tasks that run concurrently."""
MAX_FIRST_INDEX = 1_000_000_000
MAX_RETRIES = 100
DEFAULT_RETRIES = 2


class Tasks(Frozen):
    """The tasks of an array. Set exactly one of `total`, `matrix` and `list`."""

    total: Annotated[Int, Field(ge=1, le=MAX_TASKS)] | None = None
    """The number of tasks. It can be raised later, but not lowered."""
    matrix: dict[Text, Annotated[tuple[Parameter, ...], Field(min_length=1)]] | None = None
    """The values of each parameter. There is one task per combination, ordered by parameter name, with the last name
    varying fastest. Immutable."""
    list: Annotated[tuple[dict[Text, Parameter], ...], Field(min_length=1)] | None = None
    """The parameters of each task. Items can be appended later, but not changed or removed."""
    first: Annotated[Int, Field(ge=0, le=MAX_FIRST_INDEX)] = 0
    """The index of the first task. Immutable."""
    retries: Annotated[Int, Field(ge=0, le=MAX_RETRIES)] | None = None
    """How many times a failed task is retried. Defaults to 2, or to 0 with `onRuntimeFailure: drop`."""
    max_failures: Annotated[Int, Field(ge=1, le=MAX_TASKS)] | None = None
    """Once this many tasks have failed with no retries left, no more are assigned, and the job fails. By default, every
    task runs."""

    @model_validator(mode="after")
    def _rules(self) -> Tasks:
        if sum(source is not None for source in (self.total, self.matrix, self.list)) != 1:
            raise ValueError("expected exactly one of total, matrix and list")
        if self.matrix == {}:
            raise InvalidField("matrix", "must have at least one parameter, as in {lr: [1, 2]}")
        if self.size > MAX_TASKS:
            got = self.size if self.size < 10**18 else f"about 10^{round(math.log10(self.size))}"
            raise InvalidField("matrix", f"must have at most {MAX_TASKS} combinations, got {got}")
        return self

    @property
    def size(self) -> int:
        """The number of tasks."""
        if self.matrix is not None:
            return math.prod(map(len, self.matrix.values()))
        return self.total or len(self.list or ())

    @property
    def parameter_names(self) -> frozenset[str]:
        """The parameters that at least one task sets."""
        return frozenset(self.matrix or ()).union(*self.list or ())

    @property
    def common_parameter_names(self) -> frozenset[str]:
        """The parameters that every task sets."""
        return self.parameter_names.intersection(*self.list or ())

    def parameters_of(self, index: int) -> dict[str, Parameter]:
        """Return the parameters that the task with this index adds to the job's."""
        offset = index - self.first
        if self.matrix is None:
            return {} if self.list is None else self.list[offset]
        chosen = []
        for name, values in sorted(self.matrix.items(), reverse=True):
            offset, position = divmod(offset, len(values))
            chosen.append((name, values[position]))
        return dict(reversed(chosen))


def _total(value: object) -> object:
    return {"total": value} if isinstance(value, int | float) and not isinstance(value, bool) else value


GivenTasks = Annotated[Tasks | None, BeforeValidator(_total, json_schema_input_type=Tasks | Int | None)]
"""The `tasks` field of a manifest, in which a number is short for `{total: N}`."""


def change_problem(before: Tasks | None, after: Tasks | None) -> tuple[str, str] | None:
    """Return (field, error) if the change would give existing task indexes a different meaning."""
    if before is None or after is None:
        verb = "added to" if before is None else "removed from"
        return None if before is after else ("tasks", f"cannot be {verb} an existing job; use another jobName")
    for field in ("matrix", "first"):
        if getattr(before, field) != getattr(after, field):
            return f"tasks.{field}", "cannot change; use another jobName"
    if (before.list is None) != (after.list is None) or before.list != (after.list and after.list[: before.size]):
        return "tasks.list", "can only be appended to; use another jobName"
    if after.size < before.size:
        return "tasks.total", f"cannot be lowered from {before.size} to {after.size}; use another jobName"
    return None


class TaskProgress(Frozen):
    """The progress of an array. While it is running, the totals are updated once per second."""

    total: int = 0
    """The number of tasks."""
    completed: int = 0
    """Tasks that have exited successfully."""
    failed: int = 0
    """Tasks that have failed and have no retries left."""
    cancelled: int = 0
    """Tasks that were cancelled one at a time. Once they have stopped, they also count as failed."""
    running: int = 0
    """Tasks that are assigned to a slot. A slot receives short tasks in task batches, and runs them one at a time."""
    pending: int = 0
    """Tasks that are waiting for a slot, including those that will be retried."""
    slots: int = 0
    """The number of slots. Each holds the capacity for one task."""
    nodes: tuple[str, ...] = ()
    """The nodes that have a slot."""
    failing_nodes: tuple[str, ...] = ()
    """The nodes that get no task's last retry, because tasks have failed there."""
    needs_slots: bool = False
    """Whether the array is waiting for capacity for more slots."""
    at_limit: bool | None = None
    """True while a limit of its project keeps the running array from getting more slots."""
    has_unresponsive_node: bool = False
    """Whether a slot is on a node that is not responding. The `Ready` message names the node."""
    updated_at: Instant | None = None
    """When the totals last changed."""
    retried_at: Instant | None = None
    """The latest `spec.retriedAt` that has been acted on."""
    rerun_at: Instant | None = None
    """The latest `spec.rerunAt` that has been acted on."""
