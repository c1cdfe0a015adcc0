"""Why an instance ended, and the names of signals.

Uses only the standard library, since the shim imports it.
"""

from __future__ import annotations

from typing import Literal, get_args

ExitCause = Literal[
    "exited",
    "probeFailed",
    "outOfMemory",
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
]
CAUSES: dict[str, ExitCause] = {cause: cause for cause in get_args(ExitCause)}
"""For reading a cause that another version may have written."""
FAILURE_CAUSES: tuple[ExitCause, ...] = ("exited", "probeFailed", "outOfMemory", "shimLost")
"""The ends that the job itself is to blame for."""
ENGINE_RESTARTED = "container engine restarted"
NODE_SHUTDOWN = "node shut down"
LEGACY_REASONS: tuple[tuple[tuple[str, ...], ExitCause], ...] = (
    (("stopped as asked", "a newer instance took over"), "stopped"),
    (("not ready within ", "no longer alive: "), "probeFailed"),
    (("out of memory", "killed, probably out of memory", "over its "), "outOfMemory"),
    (("its shim was killed",), "shimLost"),
    (("internal error in rmctl's shim",), "internalError"),
    (("node restarted", "lost with "), "nodeLost"),
    (("cut off from the server",), "fenced"),
    (("container engine restarted",), "engineRestarted"),
    ((NODE_SHUTDOWN,), "nodeShutdown"),  # an old shim repeats the reason of a new agent's stop request
)
"""How the reasons of 0.1.0 begin. They are frozen: rewording a current message must not change them."""
NAMES = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT "
    "CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
).split()
"""The names of the Linux signals, from number 1."""


def legacy_cause(reason: str, code: int | None) -> ExitCause:
    """The cause of an exit that an old agent, shim or server recorded with a reason text alone."""
    if reason.startswith("lost with ") and reason.endswith(", whose machine was taken away"):
        return "reclaimed"
    cause: ExitCause = next((cause for prefixes, cause in LEGACY_REASONS if reason.startswith(prefixes)), "exited")
    return "exited" if cause == "outOfMemory" and code == 0 else cause


def signal_name(number: object) -> str:
    """`SIGKILL` for 9, or `signal 99` for a number without a name."""
    text = str(number)
    at = int(text) if text.isascii() and text.isdigit() else 0
    return f"SIG{NAMES[at - 1]}" if 1 <= at <= len(NAMES) else f"signal {number}"


def exit_status(code: int | None, signal: int | None, *, unknown: str = "exit status unknown") -> str:
    """`exit 3` or `SIGKILL`."""
    if signal is not None:
        return signal_name(signal)
    return unknown if code is None else f"exit {code}"
