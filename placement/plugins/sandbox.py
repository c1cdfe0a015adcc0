"""Runs plugin rules under a step limit, and validates their results."""

from __future__ import annotations

import ctypes
import re
import sys
from collections.abc import Callable, Sequence
from inspect import currentframe
from math import isnan
from typing import NamedTuple, TypeVar

from rmctl.placement.amounts import SCALE

T = TypeVar("T")
MAX_MESSAGE_CHARS = 300
"""Longer plugin messages are truncated."""
ADDRESS = re.compile(r" at 0x[0-9A-Fa-f]+(?=>)")
MAX_STEPS = 50_000
"""Maximum number of Python lines that one call may execute."""
_set_trace = ctypes.PYFUNCTYPE(None, ctypes.c_void_p, ctypes.py_object)(("PyEval_SetTrace", ctypes.pythonapi))
_TRACE_FUNCTION = ctypes.cast(ctypes.pythonapi.PyObject_IsTrue, ctypes.c_void_p)


class PluginFailed(Exception):
    """A rule raised an exception, ran too long, or returned an invalid result. The message is shown to users."""


class PluginTimeout(PluginFailed):
    """A rule timed out, and is temporarily disabled."""


class OutOfProcessRule:
    """A rule that runs in another process, which enforces its own limits, so the step limit is not applied here.

    If the call raises anything other than PluginFailed, the whole plan is aborted.
    """

    __slots__ = ("_call",)

    def __init__(self, call: Callable[..., object]) -> None:
        self._call = call

    def __call__(self, *arguments: object) -> object:
        return self._call(*arguments)


class InvalidResult(NamedTuple):
    """A human-readable description of an invalid result."""

    text: str


def call_sandboxed(
    convert: Callable[[object], T | InvalidResult], rule: Callable[..., object], *arguments: object
) -> T:
    """Call a rule and convert its result with `convert`, both under the step limit. Raises PluginFailed."""
    result = convert(rule(*arguments)) if isinstance(rule, OutOfProcessRule) else _limited(convert, rule, *arguments)
    if isinstance(result, InvalidResult):
        raise PluginFailed(result.text)
    return result


def _limited(
    convert: Callable[[object], T | InvalidResult], rule: Callable[..., object], *arguments: object
) -> T | InvalidResult:
    try:
        return run_limited(lambda: convert(rule(*arguments)))
    except StepLimitExceeded:
        raise PluginFailed("exceeded the step limit") from None
    except BaseException as error:  # noqa: BLE001  a plugin's exception rejects the node, but must not abort the plan
        raise PluginFailed(_error_text(error)) from None


def as_reason(result: object) -> str | InvalidResult | None:
    """Validate a filter's result, and return its rejection reason, or None if it accepts the node."""
    if result is None or result is True:
        return None
    if isinstance(result, str) and str.__len__(result):
        return sanitize_message(result)
    return InvalidResult(f"returned {describe_value(result)}, expected None or a reason")


def as_score(result: object) -> int | InvalidResult:
    """Validate a scorer's result, and scale it to an integer from 0 to SCALE."""
    if isinstance(result, bool) or not isinstance(result, int | float):
        return InvalidResult(f"returned {describe_value(result)}, expected a number")
    if isinstance(result, int):
        return min(max(int.__int__(result), 0), 1) * SCALE
    score = float.__float__(result)
    return 0 if isnan(score) else int(min(max(score, 0.0), 1.0) * SCALE)


def as_picks(candidates: Sequence[str], count: int, result: object) -> tuple[str, ...] | InvalidResult:
    """Validate that a picker returned exactly `count` distinct candidates, and return them sorted."""
    if isinstance(result, list | tuple) and len(result) == count:
        picked = set(result)
        valid = tuple(sorted(name for name in candidates if name in picked))
        if len(valid) == count:
            return valid
    return InvalidResult("returned an invalid selection")


def sanitize_message(text: str) -> str:
    """Reduce text to one line without memory addresses, so the same reason reads identically on different nodes."""
    truncated = ADDRESS.sub("", str.__getitem__(text, slice(2 * MAX_MESSAGE_CHARS)))
    escaped = "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in truncated)
    return escaped if len(escaped) <= MAX_MESSAGE_CHARS else f"{escaped[: MAX_MESSAGE_CHARS - 1]}…"


def describe_value(value: object) -> str:
    """Return the repr of a simple value, or the type name of any other value."""
    kind = type(value)
    if value is None or kind in (bool, float, str) or (isinstance(value, int) and kind is int and _is_small(value)):
        return sanitize_message(repr(value))
    return f"a value of type {sanitize_message(kind.__name__)}"


def _is_small(number: int) -> bool:
    return number.bit_length() < 64


def _error_text(error: BaseException) -> str:
    try:
        return f"failed: {run_limited(_with_type, error)}"
    except BaseException:  # noqa: BLE001  formatting the exception also runs plugin code
        return "failed with an unprintable exception"


def _with_type(error: BaseException) -> str:
    name, text = type(error).__name__, f"{error}"
    return sanitize_message(f"{name}: {text}" if text else name)


class StepLimitExceeded(BaseException):
    """A call exceeded the step limit. This is raised even if the call caught the exception."""


class _Steps:
    """A tracer that counts executed lines, and raises StepLimitExceeded on every line past the limit.

    It keeps raising so that a plugin cannot continue by catching the exception. This rules out `sys.settrace`, because
    the interpreter removes such a tracer as soon as it raises. Instead, `PyObject_IsTrue` is installed as a C-level
    tracer with this object as its argument, so that every trace event calls `__bool__`.
    """

    __slots__ = ("left",)

    def __init__(self) -> None:
        self.left = MAX_STEPS

    def __bool__(self) -> bool:
        self.left -= 1
        if self.left < 0:
            raise StepLimitExceeded
        return False


def run_limited(call: Callable[..., T], *arguments: object) -> T:
    """Return the call's result, or propagate its exception. Raises StepLimitExceeded if it runs too many lines.

    The limit does not catch a C call that never returns, a single-instruction loop (`while True: pass` on one line,
    before Python 3.12), or code that removes its thread's tracer.
    """
    steps, previous_tracer, frame = _Steps(), sys.gettrace(), currentframe()
    assert frame is not None
    frame.f_trace_lines = False  # otherwise this function could itself raise, leaving the tracer installed
    _set_trace(_TRACE_FUNCTION, steps)
    try:
        result = call(*arguments)
    finally:
        sys.settrace(previous_tracer)
    if steps.left < 0:
        raise StepLimitExceeded
    return result
