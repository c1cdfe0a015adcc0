"""Delays a job's SIGTERM until its open connections have closed.

Like every module that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from rmctl.agent.shim.files import read_bytes

POLL_SECONDS = 0.2
BLIND_WAIT_SECONDS = 5.0
"""How long to wait if the job's sockets cannot be seen, as in a sandbox with its own network stack."""
CUT_FILE = "cut.json"
LISTENING = b"0A"
OPEN = (b"01", b"03", b"04")
"""ESTABLISHED, SYN_RECV, and FIN_WAIT1, in which a response is still being delivered."""


class Drain(NamedTuple):
    """A request to wait. `ports` are in the network namespace of the process `pid`, which is 0 if it is unknown."""

    seconds: float
    pid: int
    ports: Sequence[int]


class ConnectionWait:
    """A wait in progress. Times are in seconds since boot."""

    def __init__(self, drain: Drain, now: float) -> None:
        self._drain = drain
        self._is_blind = LISTENING not in read_states(drain.pid, drain.ports)
        self._ends_at = now + (min(drain.seconds, BLIND_WAIT_SECONDS) if self._is_blind else drain.seconds)
        self.check_at = now

    def shorten(self, ends_at: float) -> None:
        self._ends_at = min(self._ends_at, ends_at)
        self.check_at = min(self.check_at, ends_at)

    def is_over(self, now: float) -> bool:
        if now < self.check_at:
            return False
        self.check_at = min(now + POLL_SECONDS, self._ends_at)
        return now >= self._ends_at or not (self._is_blind or self.count_open())

    def count_open(self) -> int:
        return sum(state in OPEN for state in read_states(self._drain.pid, self._drain.ports))


def read_states(pid: int, ports: Collection[int]) -> list[bytes]:
    """Return the state of each TCP socket on these local ports, in the process's network namespace."""
    suffixes = tuple(b":%04X" % port for port in ports)
    states = []
    for table in ("tcp", "tcp6"):
        try:
            lines = read_bytes(f"/proc/{pid}/net/{table}").splitlines()[1:]
        except OSError:  # the process has exited or is hidden, or IPv6 is disabled
            continue
        for line in lines:
            _, local, _, state, _ = line.split(None, 4)
            if local.endswith(suffixes):
                states.append(state)
    return states
