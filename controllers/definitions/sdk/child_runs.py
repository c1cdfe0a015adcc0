"""`ctx.workflows`: starts a resource's child workflow runs, once per key."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from dataclasses import dataclass
from typing import Any, Literal

from rmctl.controllers.definitions.sdk.effects import EffectMismatch, EndReconcile, PendingAwaits, Step, require_strings
from rmctl.resources.canonical_json import Document


class NoWorkflow(Exception):
    """The workflow is not defined in this project."""


@dataclass(frozen=True)
class Run:
    """The stored state of a child run. `result` is set once the run has succeeded."""

    key: str
    run_id: str
    attempt: int
    state: Literal["pending", "running", "waiting", "succeeded", "failed", "interrupted"]
    result: Any = None
    error: str = ""

    @property
    def succeeded(self) -> bool:
        return self.state == "succeeded"


class Workflows:
    """Starts and cancels child runs. Available as `ctx.workflows`."""

    def __init__(self, pending: PendingAwaits, active: Iterable[str] = ()) -> None:
        self.open = frozenset(active)
        """The keys of runs that have not finished."""
        self._pending = pending

    def ensure(self, *, key: str, workflow: str, input: Document) -> Any:  # noqa: A002  public API name
        """Start a run for this key if none exists, and return it as a `Run`. Await this in an async `reconcile`.

        Reusing a key with a different workflow or input is an error. A failed run is not retried, so use a new key. An
        interrupted run is retried with exponential backoff. The resource is reconciled when the run finishes.
        """
        require_strings(request_key=key, workflow=workflow)
        steps = _ensure({"workflow": "ensure", "key": key, "name": workflow, "input": input})
        return self._pending.start(steps, f"ctx.workflows.ensure for {key}")

    def cancel(self, key: str, *, reason: str = "no longer needed") -> Any:
        """Cancel the run with this key and mark it as failed. Await this in an async `reconcile`.

        Does nothing if the run does not exist or has already finished.
        """
        require_strings(request_key=key, reason=reason)
        steps = _cancel({"workflow": "cancel", "key": key, "reason": reason})
        return self._pending.start(steps, f"ctx.workflows.cancel for {key}")


def _cancel(message: Document) -> Generator[Step, Any, None]:
    yield message


def _ensure(message: Document) -> Generator[Step, Any, Run]:
    response: Document = yield message
    match response["next"]:
        case "mismatch":
            raise EffectMismatch(response["reason"])
        case "over":
            raise EndReconcile(response["after"], response["reason"])
        case "missing":
            raise NoWorkflow(response["reason"])
        case _:
            fields = {name: response[name] for name in ("run_id", "attempt", "state", "result")}
            return Run(message["key"], error=response.get("error") or "", **fields)
