"""Lists and closes HAProxy's open requests through its master socket, which also reaches its old workers."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from rmctl.agent.edge.proxies import exchange
from rmctl.resources.records.proxies import ABANDONED_REQUESTS, CHECKS_BACKEND, MASTER_SOCKET, STREAM_NICE

MAX_DUMP_BYTES = 64 * 1024 * 1024
COMMANDS_PER_LINE = 100
UNIT_SECONDS = {"d": 86400, "h": 3600, "m": 60, "s": 1}
WORKER = re.compile(r"^(\d+) +worker ", re.MULTILINE)
INSTANCE = re.compile(r"^\d+ \S+ \d+ \S+:\w+:(\w+) ", re.MULTILINE)
SESSION = re.compile(
    r"^(?P<id>0x[0-9a-f]+): .*? id=(?P<number>\d+) .*?(?: source=(?P<client>\S+))?\n(?: .*\n)*?"
    r" +frontend=(?:outer|inner) .*?(?: addr=(?P<address>\S+):\d+)?\n"
    r" +backend=(?P<backend>\S+) .*\n"
    r" +server=(?P<server>\S+) .*\n"
    r" +task=.* nice=(?P<nice>-?\d+) .*?(?: age=(?P<age>\w+).*)?\n"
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
    server: str
    is_stream: bool
    """True for a WebSocket or an event stream, neither of which ends by itself."""
    has_response: bool
    number: int
    client: str
    """The client's address and port."""
    age_seconds: int

    @property
    def has_job(self) -> bool:
        """False while the request is being held, and if it has been passed on to a newer worker."""
        return self.server not in ("inner", "<NONE>")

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
                match["server"],
                is_stream=int(match["nice"]) == STREAM_NICE,
                has_response=match["status"] is not None,
                number=int(match["number"]),
                client=match["client"] or "",
                age_seconds=_parse_age(match["age"] or ""),
            )
            for match in SESSION.finditer(dump)
        )
    return sessions


def list_instances(directory: Path) -> set[str] | None:
    """Return the instances that the newest worker has loaded, or None during a reload."""
    table = _ask(directory, "@1 show servers state")
    return set(INSTANCE.findall(table)) if "srv_name" in table else None


def _parse_age(text: str) -> int:
    return sum(int(number) * UNIT_SECONDS[unit] for number, unit in re.findall(r"(\d+)([dhms])", text))


def close_sessions(directory: Path, sessions: Iterable[ProxySession]) -> None:
    """End streams, and fail the unanswered requests."""
    _run(directory, [f"@!{each.worker} shutdown session {each.id}" for each in sessions if each.is_closable])


def mark_abandoned(directory: Path, sessions: Sequence[ProxySession]) -> None:
    """HAProxy does not notice that an HTTP/1 client has closed its connection, and would log a success."""
    if not sessions:
        return
    peers = (each.raddr for each in psutil.net_connections("tcp") if each.status == psutil.CONN_CLOSE_WAIT)
    closed = {f"{peer.ip}:{peer.port}" for peer in peers if peer}
    abandoned = (each for each in sessions if each.client in closed)
    _run(directory, [f"@!{each.worker} add acl {ABANDONED_REQUESTS} {each.number}" for each in abandoned])


def read_checks(directory: Path) -> dict[str, bool | None] | None:
    """Return whether each check has connected, or None for one that has not run since the last reload."""
    table = _ask(directory, f"@1 show stat {CHECKS_BACKEND} 4 -1")  # 4 selects the servers
    if table.startswith("No such proxy"):
        return {}
    if not table.startswith("# pxname"):
        return None
    states = {row["svname"]: row["check_status"] or "INI" for row in csv.DictReader(table.splitlines())}
    return {name: None if state.endswith("INI") else state.endswith("OK") for name, state in states.items() if name}


def _run(directory: Path, commands: Sequence[str]) -> None:
    for start in range(0, len(commands), COMMANDS_PER_LINE):
        _ask(directory, ";".join(commands[start : start + COMMANDS_PER_LINE]))


def _ask(directory: Path, command: str) -> str:
    try:
        response = exchange(directory, MASTER_SOCKET, f"{command};quit\n".encode(), max_bytes=MAX_DUMP_BYTES)
    except OSError:
        return ""
    return response.decode(errors="replace")
