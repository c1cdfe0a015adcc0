"""Keeps the signal settings that the agent has inherited away from the processes that it starts."""

from __future__ import annotations

import signal

RESTORED_BY_SUBPROCESS = (signal.SIGPIPE, signal.SIGXFSZ)


def reset_inherited() -> None:
    """Make every child start with default dispositions and an empty mask. Call it before starting a thread.

    An ignored signal stays ignored across exec, but a handled one is reset. An empty handler therefore keeps the agent
    immune, as `nohup` intends, without passing that on.
    """
    for number in signal.valid_signals() - {*RESTORED_BY_SUBPROCESS}:
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL if number == signal.SIGCHLD else lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
