"""Lists and closes HAProxy's open requests through its master socket, which also reaches its old workers."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from rmctl.agent.edge.proxies import exchange
from rmctl.resources.records.proxies import MASTER_SOCKET, STREAM_NICE

MAX_DUMP_BYTES = 64 * 1024 * 1024
COMMANDS_PER_LINE = 100
WORKER = re.compile(r"^(\d+) +worker ", re.MULTILINE)
SESSION = re.compile(
    r"^(?P<id>0x[0-9a-f]+): .*\n(?: .*\n)*?"
    r" +frontend=(?:outer|inner) .*?(?: addr=(?P<address>\S+):\d+)?\n"
    r" +backend=(?P<backend>\S+) .*\n"
    r" +server=(?P<server>\S+) .*\n"
    r" +task=.* nice=(?P<nice>-?\d+) .*\n"
    r"(?: +txn=.*? status=(?P<status>\d+))?",
    re.MULTILINE,
)


class ProxySession(NamedTuple):
    """An open request. An idle connection has none."""

    worker: int
    id: str
    address: str
    """The address that the client has connected to."""
    backend: str
    has_job: bool
    """False while the request is being held, and if it has been passed on to a newer worker."""
    is_stream: bool
    """True for a WebSocket or an event stream, neither of which ends by itself."""
    has_response: bool

    @property
    def is_closable(self) -> bool:
        """HAProxy would log a half-sent response as complete."""
        return self.is_stream or not self.has_response


def list_sessions(directory: Path, *, only_old_workers: bool = False) -> list[ProxySession] | None:
    """Return None if they are unknown: during a reload, or if an agent before 0.5 has started the proxy."""
    processes = _ask(directory, "show proc")
    if not WORKER.search(processes):
        return None
    sessions: list[ProxySession] = []
    for worker in WORKER.findall(processes.partition("# old workers")[2] if only_old_workers else processes):
        dump = _ask(directory, f"@!{worker} show sess all")
        if "frontend=" not in dump:  # even an idle worker lists this query
            return None
        sessions += (
            ProxySession(
                int(worker),
                match["id"],
                match["address"] or "",
                match["backend"],
                has_job=match["server"] not in ("inner", "<NONE>"),
                is_stream=int(match["nice"]) == STREAM_NICE,
                has_response=match["status"] is not None,
            )
            for match in SESSION.finditer(dump)
        )
    return sessions


def close_sessions(directory: Path, sessions: Iterable[ProxySession]) -> None:
    """End streams, and fail the unanswered requests."""
    commands = [f"@!{each.worker} shutdown session {each.id}" for each in sessions if each.is_closable]
    for start in range(0, len(commands), COMMANDS_PER_LINE):
        _ask(directory, ";".join(commands[start : start + COMMANDS_PER_LINE]))


def _ask(directory: Path, command: str) -> str:
    try:
        response = exchange(directory, MASTER_SOCKET, f"{command};quit\n".encode(), max_bytes=MAX_DUMP_BYTES)
    except OSError:
        return ""
    return response.decode(errors="replace")
