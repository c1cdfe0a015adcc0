"""Instance exit causes and signal names.

The shim imports this module, so it must use only the standard library.
"""

from __future__ import annotations

from typing import Literal, get_args

from rmctl.resources.durations import format_duration

ExitCause = Literal[
    "exited",
    "probeFailed",
    "outOfMemory",
    "timeLimit",
    "shimLost",
    "internalError",
    "nodeLost",
    "fenced",
    "nodeShutdown",
    "engineRestarted",
    "evicted",
    "preempted",
    "reclaimed",
    "moveLost",
    "stopped",
    "cancelled",
    "requeued",
]
CAUSES: dict[str, ExitCause] = {cause: cause for cause in get_args(ExitCause)}
"""Maps each known cause to itself, to validate a cause that a different rmctl version may have written."""
FAILURE_CAUSES: tuple[ExitCause, ...] = ("exited", "probeFailed", "outOfMemory", "shimLost")
"""The exit causes that count as the job's own failure."""
REQUEUE_CAUSES: frozenset[ExitCause] = frozenset(
    {"nodeLost", "fenced", "nodeShutdown", "engineRestarted", "evicted", "preempted", "reclaimed", "moveLost"}
)
"""The exit causes after which a job with `requeue` runs again."""
MAX_WARNED_STOP_SECONDS = 120.0
"""The longest time between the warning and SIGTERM, unless the stop begins ahead of a deadline."""
MIN_WARNED_STOP_SECONDS = 0.5
"""A container gets its warning through a helper process, which SIGTERM must not overtake."""
ENGINE_RESTARTED = "container engine restarted"
NODE_SHUTDOWN = "node shut down"
SUPERSEDED = "this instance is no longer needed"
LEGACY_REASONS: tuple[tuple[tuple[str, ...], ExitCause], ...] = (
    (("stopped as asked", "a newer instance took over"), "stopped"),
    (("not ready within ", "no longer alive: "), "probeFailed"),
    (("out of memory", "killed, probably out of memory", "over its "), "outOfMemory"),
    (("its shim was killed",), "shimLost"),
    (("internal error in rmctl's shim",), "internalError"),
    (("node restarted", "lost with "), "nodeLost"),
    (("cut off from the server",), "fenced"),
    (("container engine restarted",), "engineRestarted"),
    ((NODE_SHUTDOWN,), "nodeShutdown"),  # an older shim echoes the reason from a newer agent's stop request
    ((SUPERSEDED,), "stopped"),
)
"""Prefixes of the reasons that 0.1.0 recorded. Do not update them when a current message is reworded."""
SIGNAL_NAMES = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT "
    "CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
).split()
"""The Linux signal names, starting at signal 1."""


def legacy_cause(reason: str, code: int | None) -> ExitCause:
    """Infer the cause of an exit that an older agent, shim or server recorded with only a reason string."""
    if reason.startswith("lost with ") and reason.endswith(", whose machine was taken away"):
        return "reclaimed"
    cause: ExitCause = next((cause for prefixes, cause in LEGACY_REASONS if reason.startswith(prefixes)), "exited")
    return "exited" if cause == "outOfMemory" and code == 0 else cause


def time_limit_exceeded(seconds: float) -> str:
    """Return the reason for an exit whose cause is `timeLimit`."""
    return f"exceeded its time limit of {format_duration(seconds)}"


def signal_name(number: object) -> str:
    """Return `SIGKILL` for 9, or `signal 99` for an unnamed signal."""
    text = str(number)
    signum = int(text) if text.isascii() and text.isdigit() else 0
    return f"SIG{SIGNAL_NAMES[signum - 1]}" if 1 <= signum <= len(SIGNAL_NAMES) else f"signal {number}"


def exit_status(code: int | None, signal: int | None, *, unknown: str = "exit status unknown") -> str:
    """Format an exit status, such as `exit 3` or `SIGKILL`."""
    if signal is not None:
        return signal_name(signal)
    return unknown if code is None else f"exit {code}"
