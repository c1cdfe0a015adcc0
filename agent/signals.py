"""The agent's signal handling: resets inherited signal state, and acts as init when the agent is PID 1."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

RESTORED_BY_SUBPROCESS = (signal.SIGPIPE, signal.SIGXFSZ)
FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def reset_inherited() -> None:
    """Make every child start with default dispositions and an empty mask. Call it before starting a thread.

    An ignored signal stays ignored across exec, but a handled signal is reset. With a no-op handler, the agent still
    ignores the signal, as `nohup` intends, but its children do not.
    """
    for number in signal.valid_signals() - {*RESTORED_BY_SUBPROCESS}:
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL if number == signal.SIGCHLD else lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def run_with_init(run: Callable[[], int]) -> int:
    """Run the agent and return its exit code.

    As PID 1, run it in a child process, while this process reaps reparented orphans and forwards signals.
    """
    if os.getpid() != 1:
        return run()
    signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED)
    agent = os.fork()
    if agent != 0:
        for number in FORWARDED:
            signal.signal(number, lambda received, _frame: os.kill(agent, received))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)
    if agent == 0:
        return run()
    while True:
        pid, status = os.wait()
        if pid == agent:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
