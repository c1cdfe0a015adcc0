"""Workflows, which are defined one per file and run step by step, recording each step's result."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel

from rmctl.controllers.definitions.ipc.errors import bounded, describe, describe_with_location
from rmctl.controllers.definitions.sdk.context import Cancellation, Cancelled, Clock
from rmctl.controllers.definitions.sdk.effects import Ask, CancelTask, EndReconcile, PendingAwaits, Step
from rmctl.resources.canonical_json import MAX_DEPTH, Document, depth, size
from rmctl.resources.names import KIND
from rmctl.resources.validation import Invalid, parse

DEADLINE_SECONDS = 3600.0
MAX_STEP_NAME_LENGTH = 512
MAX_RESULT_BYTES = 4 * 1024 * 1024
"""The limit on the JSON-encoded result of a step or a run."""


class StepFailed(Exception):
    """The step raised an exception earlier in this run and will not be retried."""


@dataclass(frozen=True)
class Workflow:
    """A workflow, as exported by its file."""

    name: str
    input: type[BaseModel] | None
    run: Callable[..., Any]
    deadline: float = DEADLINE_SECONDS

    @property
    def is_async(self) -> bool:
        return inspect.iscoroutinefunction(self.run)


def workflow(
    name: str,
    *,
    input: type[BaseModel] | None = None,  # noqa: A002  public API name
    deadline: float = DEADLINE_SECONDS,
) -> Callable[[Callable[..., Any]], Workflow]:
    """Define a workflow from a sync or async `run(ctx, input)`. `deadline` is the per-process timeout in seconds."""
    if not KIND.fullmatch(name):
        raise ValueError(f'name "{name}": must match {KIND.pattern}')
    if not deadline > 0:
        raise ValueError("deadline: must be > 0 seconds")
    return lambda run: Workflow(name, input, run, deadline)


class WorkflowContext:
    """The `ctx` object passed to a workflow."""

    def __init__(self, ask: Ask, clock: Clock, cancellation: Cancellation, *, is_async: bool) -> None:
        self.clock = clock
        self.cancellation = cancellation
        self.pending = PendingAwaits(ask, is_async=is_async)
        self._names: set[str] = set()
        self.waits: EndReconcile | None = None
        """Set when the run must wait for an operator, so that it suspends even if its code catches the exception."""

    def step(self, name: str, call: Callable[[], Any], *, manual: bool = False) -> Any:
        """Call a function once per run, then record and return its result. Await this in an async workflow.

        Step names must be unique within a run. If the process dies during a step, the step is retried. With `manual`,
        the run instead waits for an operator to confirm whether the step completed.
        """
        return self._start(self._run_step(self._reserve_name(name), call, manual=manual), f"ctx.step for {name}")

    def checkpoint(self, name: str) -> Any:
        """Wait for an operator to resume the run, and return the value that they provide."""
        return self._start(self._run_checkpoint(self._reserve_name(name)), f"ctx.checkpoint for {name}")

    def _start(self, steps: Generator[Step, Any, Any], call: str) -> Any:
        if self.waits is not None:
            steps.close()
            raise self.waits
        return self.pending.start(steps, call)

    def _reserve_name(self, name: Any) -> str:
        """Validate and reserve a step name. Raises TypeError or ValueError."""
        if not isinstance(name, str):
            raise TypeError(f"step name: expected a string, got {type(name).__name__}")
        if not 0 < len(name) <= MAX_STEP_NAME_LENGTH or not all(map(_printable, name)):
            raise ValueError(f"step name: expected 1 to {MAX_STEP_NAME_LENGTH} characters without control characters")
        if name in self._names:
            raise ValueError(f'step "{name}": duplicate name: step names must be unique within a run')
        self._names.add(name)
        return name

    def _run_step(self, name: str, call: Callable[[], Any], *, manual: bool) -> Generator[Step, Any, Any]:
        response: Document = yield {"step": "begin", "name": name, "manual": manual}
        if response["next"] != "run":
            return self._read_record(name, response)
        try:
            value = yield call
            _check_result(value)
        except Exception as error:
            self.cancellation.check()  # an interrupted step must not be recorded as failed
            yield {"step": "end", "name": name, "error": describe(error)}
            raise
        yield {"step": "end", "name": name, "result": value}
        return value

    def _run_checkpoint(self, name: str) -> Generator[Step, Any, Any]:
        response: Document = yield {"step": "checkpoint", "name": name}
        return self._read_record(name, response)

    def _read_record(self, name: str, response: Document) -> Any:
        match response["next"]:
            case "done":
                return response["result"]
            case "failed":
                raise StepFailed(f"{name}: {response['error']}")
            case _:
                self.waits = EndReconcile(0.0, f"waiting for {name}")
                raise self.waits


def _printable(character: str) -> bool:
    return 31 < ord(character) != 127 and not 0xD800 <= ord(character) <= 0xDFFF


def _check_result(value: Any) -> None:
    """Raise ValueError if a result is not JSON-serializable or is too large."""
    if (result_bytes := size(value)) > MAX_RESULT_BYTES:
        raise ValueError(f"the result is {result_bytes} bytes, but the limit is {MAX_RESULT_BYTES}")
    if depth(value) > MAX_DEPTH:
        raise ValueError(f"the result is nested more than {MAX_DEPTH} levels deep")


def execute(
    workflow: Workflow,
    message: Document,
    ask: Ask,
    clock: Clock,
    cancellation: Cancellation,
    *,
    set_cancel: Callable[[CancelTask], None] = lambda _: None,
) -> Document:
    """Execute a run in this process until it finishes or has to wait."""
    ctx = WorkflowContext(ask, clock, cancellation, is_async=workflow.is_async)
    response = _execute(workflow, ctx, message, set_cancel)
    return response if ctx.waits is None or "cancelled" in response else {"waits": str(ctx.waits)}


def _execute(
    workflow: Workflow, ctx: WorkflowContext, message: Document, set_cancel: Callable[[CancelTask], None]
) -> Document:
    try:
        run_input = (
            message["input"] if workflow.input is None else parse(workflow.input, message["input"], path="input")
        )
        if workflow.is_async:
            result = asyncio.run(ctx.pending.run(workflow.run(ctx, run_input), set_cancel))
        else:
            result = workflow.run(ctx, run_input)
        if isinstance(result, BaseModel):
            result = result.model_dump(mode="json", by_alias=True)
        _check_result(result)
    except (asyncio.CancelledError, Cancelled) as error:
        return {"cancelled": True} if ctx.cancellation.is_set() else {"failed": describe_with_location(error)}
    except Invalid as invalid:
        return {"failed": bounded(str(invalid))}
    except SystemExit as error:
        return {"failed": f"the workflow called sys.exit({error.code})"}
    except MemoryError as error:
        return {"failed": describe_with_location(error), "spent": True}
    except BaseException as error:  # retrying in a new process would only raise it again
        return {"failed": describe_with_location(error)}
    return {"result": result}
