"""Executing a workflow in one process: step names, results, exceptions and checkpoints."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from rmctl.controllers.definitions.sdk.context import Cancellation
from rmctl.controllers.definitions.sdk.outcomes import MAX_RESULT_BYTES
from rmctl.controllers.definitions.sdk.workflows import WorkflowContext, execute, workflow
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.canonical_json import MAX_DEPTH, Document, canonical


def run_workflow(code: Callable[[WorkflowContext], Any], *, waits: bool = False) -> tuple[Document, list[Document]]:
    """Return the final message and the requests that preceded it. Checks that every message can be encoded."""
    requests: list[Document] = []

    def ask(message: Document) -> Document:
        canonical(message).encode()
        requests.append(message)
        return {"next": "waits" if waits else "run"}

    definition = workflow("build")(lambda ctx, _input: code(ctx))
    outcome = execute(definition, {"input": {}}, ask, Threads(), Cancellation())
    canonical(outcome).encode()
    return outcome, requests


def test_duplicate_step_name_is_an_error() -> None:
    outcome, requests = run_workflow(lambda ctx: [ctx.step("same", lambda: 1), ctx.step("same", lambda: 2)])
    assert outcome["failed"].startswith('ValueError: step "same": duplicate name')
    assert [request["step"] for request in requests] == ["begin", "end"]


@pytest.mark.parametrize("name", [5, "", "x" * 513, "a\nb", "\ud800"])
def test_invalid_step_name_is_rejected(name: Any) -> None:
    outcome, requests = run_workflow(lambda ctx: ctx.step(name, lambda: 1))
    assert "step name: expected" in outcome["failed"]
    assert requests == []


def nested(depth: int) -> Any:
    value: Any = "x"
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.parametrize("value", ["x" * MAX_RESULT_BYTES, "\ud800", object(), nested(MAX_DEPTH + 1)])
def test_unstorable_result_fails_its_step_immediately(value: Any) -> None:
    outcome, requests = run_workflow(lambda ctx: ctx.step("a", lambda: value))
    assert "Error: " in outcome["failed"]
    assert "Error: " in requests[-1]["error"]
    assert "failed" in run_workflow(lambda _ctx: value)[0]


def test_nan_is_a_valid_result_for_a_step_but_not_for_a_run() -> None:
    outcome, requests = run_workflow(lambda ctx: ctx.step("a", lambda: float("nan")))
    assert ("not JSON compliant" in outcome["failed"], requests[-1]["result"]) == (True, {"$rm.float": "nan"})


def test_a_result_may_be_nested_as_deep_as_a_manifest() -> None:
    assert run_workflow(lambda ctx: ctx.step("a", lambda: nested(MAX_DEPTH)))[0] == {"result": nested(MAX_DEPTH)}


class Odd(BaseException):
    pass


@pytest.mark.parametrize(
    "error", [KeyboardInterrupt("k"), GeneratorExit(), Odd("o"), asyncio.CancelledError(), ValueError("\ud800")]
)
def test_any_exception_fails_the_run_but_not_the_process(error: BaseException) -> None:
    def code(_ctx: WorkflowContext) -> None:
        raise error

    assert run_workflow(code)[0]["failed"].startswith(type(error).__name__)


def test_interrupted_step_is_not_recorded_as_failed() -> None:
    def interrupted(ctx: WorkflowContext) -> None:
        ctx.cancellation.set()
        raise ChildProcessError("the signal went to the whole group")

    outcome, requests = run_workflow(lambda ctx: ctx.step("a", lambda: interrupted(ctx)))
    assert (outcome, [request["step"] for request in requests]) == ({"cancelled": True}, ["begin"])


def test_suspended_run_stops_even_if_its_code_catches_everything() -> None:
    def code(ctx: WorkflowContext) -> str:
        for name in ("asked", "after"):
            try:
                ctx.checkpoint(name)
            except BaseException:  # noqa: S110  mimics careless user code
                pass
        return "passed"

    outcome, requests = run_workflow(code, waits=True)
    assert (outcome, [request["name"] for request in requests]) == ({"waits": "asked"}, ["asked"])
