"""`ctx.effects`: external changes that are recorded first, applied once, and observed if their outcome is unknown."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Generator, Iterable
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeVar

from rmctl.controllers.definitions.ipc.errors import describe, describe_with_location, locate, log_failure
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import Absent, Applied, Deferred, Rejected, Unknown

T = TypeVar("T")
Ask = Callable[[Document], Document]
"""Sends a request to the server and returns the response."""
CancelTask = Callable[[], None]
Step = Document | Callable[[], Any]
"""Either a request to send to the server or a user callback to call."""


@dataclass(frozen=True)
class Finished(Generic[T]):
    value: T


class EndReconcile(BaseException):
    """Ends the current reconcile and requeues the resource, with `after` as the delay in seconds.

    If `unready` is not empty, `Ready` is set to False with that reason in the meantime.
    """

    def __init__(self, after: float, reason: str, unready: str = "") -> None:
        super().__init__(reason)
        self.after = after
        self.unready = unready


class ObserveFailed(Exception):
    """The `observe` callback raised an exception. Nothing was applied."""


class EffectMismatch(Exception):
    """The key was already used with a different request."""


class NotAwaited(Exception):
    """An async `reconcile` called `ensure` or `step` without `await`, so the call had no effect."""


@dataclass(frozen=True)
class Effect:
    """The outcome of an effect. `ref` is the provider's ID for the object that it created."""

    key: str
    state: Literal["applied", "rejected"]
    ref: str = ""
    error: str = ""

    @property
    def applied(self) -> bool:
        return self.state == "applied"


class Effects:
    """Applies effects. Available as `ctx.effects`."""

    def __init__(self, pending: PendingAwaits, unsettled: Iterable[str] = ()) -> None:
        self.open = frozenset(unsettled)
        """The keys of effects that have no final result yet. Call `ensure` to resolve them."""
        self._pending = pending

    def ensure(
        self,
        *,
        key: str,
        kind: str,
        request: Document,
        observe: Callable[[], Any],
        apply: Callable[[], Any],
    ) -> Any:
        """Apply an effect if it has not been applied yet, and return an `Effect`. Await this in an async `reconcile`.

        `key` identifies the effect, and reusing it with a different request is an error. `apply` makes the change and
        returns Applied, Rejected, Deferred or Unknown; a string or None means Applied. `observe` checks whether the
        change was made and returns Applied (or a string), Absent (or None), or Unknown.

        Each reconcile applies at most one effect. A second effect, or an effect with no final result, ends the
        reconcile, and the next reconcile continues from there.
        """
        require_strings(effect_key=key, kind=kind)
        if not isinstance(request, dict):
            raise TypeError(f"effects.ensure: request: expected a dict, got {type(request).__name__}")
        steps = _steps(key, {"key": key, "kind": kind, "request": request}, observe, apply)
        return self._pending.start(steps, f"ctx.effects.ensure for {key}")


def require_strings(**arguments: Any) -> None:
    """Raise TypeError if any argument is not a string."""
    for name, value in arguments.items():
        if not isinstance(value, str):
            raise TypeError(f"{name.replace('_', ' ')}: expected a string, got {type(value).__name__}")


def _steps(
    key: str, effect: Document, observe: Callable[[], Any], apply: Callable[[], Any]
) -> Generator[Step, Any, Effect]:
    response: Document = yield {"effect": "reserve", **effect}
    while True:
        match response["next"]:
            case "observe":
                try:
                    observed = _parse_observed((yield observe))
                except Exception as error:
                    yield {"effect": "unobserved", "key": key, "error": describe_with_location(error)}
                    raise ObserveFailed(f"{key}: {describe(error)}") from error
                response = yield {"effect": "observed", "key": key, **_to_json(observed)}
            case "apply":
                try:
                    applied = _parse_applied((yield apply))
                except Exception as error:  # the change may or may not have been made
                    log_failure(error)
                    applied = Unknown(describe(error))
                response = yield {"effect": "answered", "key": key, **_to_json(applied)}
            case "over":
                raise EndReconcile(response["after"], response["reason"], response["unready"])
            case "mismatch":
                raise EffectMismatch(response["reason"])
            case _:
                return Effect(key, response["state"], response.get("ref") or "", response.get("error") or "")


class PendingAwaits:
    """Runs the steps of a `ctx` method: immediately in synchronous code, or when awaited in async code."""

    def __init__(self, ask: Ask, *, is_async: bool) -> None:
        self._ask = ask
        self._is_async = is_async
        self._started: list[tuple[Coroutine[Any, Any, Any], str]] = []

    def start(self, steps: Generator[Step, Any, Any], call: str) -> Any:
        """Run the steps and return their result or, in async code, return a coroutine that does so.

        `call` names the method in the error that is raised if the coroutine is never awaited.
        """
        if not self._is_async:
            return run_steps(steps, self._ask)
        coroutine = run_steps_async(steps, self._ask)
        line = locate(inspect.currentframe())
        self._started.append((coroutine, f"{call} was not awaited{line and f' ({line})'}: add await before the call"))
        return coroutine

    async def run(self, coroutine: Coroutine[Any, Any, T], set_cancel: Callable[[CancelTask], None]) -> T:
        """Run a user coroutine. Raises NotAwaited if it finishes before the `ctx` calls that it started."""
        task = asyncio.ensure_future(coroutine)
        loop = asyncio.get_running_loop()

        def cancel() -> None:
            loop.call_soon_threadsafe(task.cancel)

        set_cancel(cancel)
        try:
            value = await task
        except Exception as error:
            if missing := self._find_unawaited(inspect.CORO_CREATED):
                raise NotAwaited(f"{missing}; {describe_with_location(error)}") from error
            raise
        if missing := self._find_unawaited(inspect.CORO_CREATED, inspect.CORO_SUSPENDED):
            raise NotAwaited(missing)
        return value

    def _find_unawaited(self, *states: str) -> str | None:
        """Return the error message for the first coroutine in one of these states, or None if there is none.

        Coroutines that never started are closed.
        """
        unawaited = [
            (coroutine, error) for coroutine, error in self._started if inspect.getcoroutinestate(coroutine) in states
        ]
        for coroutine, _ in unawaited:
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()
        return unawaited[0][1] if unawaited else None


def run_steps(steps: Generator[Step, Any, T], ask: Ask) -> T:
    step = _next(steps, None)
    while not isinstance(step, Finished):
        try:
            value = ask(step) if isinstance(step, dict) else step()
            if inspect.iscoroutine(value):
                value.close()
                raise TypeError("an async callback requires an async reconcile: use async def reconcile")
        except Exception as error:
            step = _next(steps, None, error)
        else:
            step = _next(steps, value)
    return step.value


async def run_steps_async(steps: Generator[Step, Any, T], ask: Ask) -> T:
    step = _next(steps, None)
    while not isinstance(step, Finished):
        try:
            if isinstance(step, dict):
                value = await asyncio.to_thread(ask, step)
            else:
                value = step()
                if inspect.isawaitable(value):
                    value = await value
        except Exception as error:
            step = _next(steps, None, error)
        else:
            step = _next(steps, value)
    return step.value


def _next(steps: Generator[Step, Any, T], value: Any, error: Exception | None = None) -> Step | Finished[T]:
    try:
        return steps.send(value) if error is None else steps.throw(error)
    except StopIteration as end:
        return Finished(end.value)


def _parse_observed(value: Any) -> Applied | Absent | Unknown:
    match value:
        case Applied() | Absent() | Unknown():
            return value
        case None:
            return Absent()
        case str():
            return Applied(value)
        case _:
            raise TypeError(
                f"observe returned {type(value).__name__}: expected Applied, Absent, Unknown, a string or None"
            )


def _parse_applied(value: Any) -> Applied | Rejected | Deferred | Unknown:
    match value:
        case Applied() | Rejected() | Deferred() | Unknown():
            return value
        case None | str():
            return Applied(value or "")
        case _:
            return Unknown(f"apply returned {type(value).__name__}: expected Applied, Rejected, Deferred or Unknown")


def _to_json(result: Applied | Absent | Rejected | Deferred | Unknown) -> Document:
    match result:
        case Applied(ref=ref):
            return {"state": "applied", "ref": ref}
        case Absent():
            return {"state": "absent"}
        case Rejected(error=error, code=code):
            return {"state": "rejected", "error": error, "code": code}
        case Deferred(reason=reason, retry_after=after):
            return {"state": "deferred", "error": reason, "after": after}
        case Unknown(reason=reason):
            return {"state": "unknown", "error": reason}
