"""Stands in for an edge node's HAProxy and its agent's counter, given the proxy's real configuration."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import count
from typing import NamedTuple

from rmctl.agent.edge.response_counts import ResponseCounts, to_wire
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.responses import parse_edge_report
from rmctl.resources.records.requests import LATE_HEADER, LoggedRequest, parse_requests
from rmctl.resources.records.responses import PROMPT_SECONDS, EdgeReport

ROUTE_UID = re.compile(r"set-var\(txn.route\) str\((\S+)\)")
SERVER = re.compile(r"server (\S+)_\d+:(\w+):(\w+) (\S+)")
CHECK = re.compile(r"server (\w{12}) \S+:(\d+)")
WINDOW_SECONDS = 60.0


class Response(NamedTuple):
    status: int = 200
    header_seconds: float = 0.0
    body_seconds: float = 0.0
    state: str = "--"
    """HAProxy's termination state."""
    client: str = ""
    """By default, each request comes from another visitor."""


class Request(NamedTuple):
    key: tuple[str, str, str]
    began: float
    logged: LoggedRequest


def list_checks(config: str) -> dict[str, int]:
    """Return the port of each backend check."""
    return {name: int(port) for name, port in CHECK.findall(config.partition("\nbackend checks")[2])}


class EdgeTraffic:
    def __init__(self) -> None:
        self._turns, self._visitors = count(), count()
        self._requests: list[Request] = []
        self._listed_at: dict[str, float] = {}
        self.seconds_for: Callable[[str], float] = lambda _job: 0.0
        """How long a job takes to answer its next request."""

    def send(self, config: str, requests: int, now: float, fails: Callable[[str, str], bool | None]) -> None:
        """Balance requests over each route's servers. `fails` gets a job and its endpoint; None means no response."""

        def respond(job: str, endpoint: str) -> Response | None:
            failed = fails(job, endpoint)
            return None if failed is None else Response(500 if failed else 200, self.seconds_for(job))

        self.send_each(config, [respond] * requests, now)

    def send_each(self, config: str, requests: Sequence[Callable[[str, str], Response | None]], now: float) -> None:
        for backend in config.split("\nbackend "):
            uid, servers = ROUTE_UID.search(backend), SERVER.findall(backend)
            if uid is None or not servers:
                continue
            for _, _, instance, _ in servers:
                self._listed_at.setdefault(instance, now)
            for respond in requests:
                job, lineup, instance, endpoint = servers[next(self._turns) % len(servers)]
                if (response := respond(job, endpoint)) is not None:
                    self._requests.append(Request((uid[1], lineup, instance), now, self._log(response, now)))

    def _log(self, response: Response, now: float) -> LoggedRequest:
        status, header_seconds, body_seconds, state, client = response
        seconds, late = header_seconds + body_seconds, LATE_HEADER if header_seconds >= PROMPT_SECONDS else "-"
        client = client or f"visitor-{next(self._visitors)}"
        line = f"rq {0:013} route web_0 1 {status} {round(1000 * seconds)} 0 {state}-{late} {client} GET /\n"
        return next(parse_requests(line.encode()))._replace(at=now + seconds)

    def report(self, now: float) -> EdgeReport:
        """Count with the agent's own code, and convert as the server does."""
        self._requests = [each for each in self._requests if each.logged.at > now - WINDOW_SECONDS]
        counts: defaultdict[tuple[str, str, str], ResponseCounts] = defaultdict(ResponseCounts)
        waiting: Counter[tuple[str, str, str]] = Counter()
        for key, began, logged in self._requests:
            if logged.at <= now:
                counts[key].count(logged, self._listed_at[key[2]])
            elif logged.is_late and began + PROMPT_SECONDS <= now:
                waiting[key] += 1
        counted = {tag: now - at for tag, at in self._listed_at.items()}
        sample = wire.Requests(
            by_instance=to_wire({key: [each] for key, each in counts.items()}, waiting),
            counts_instances=True,
            counted_seconds=counted,
            recent_seconds=min(max(counted.values(), default=0.0), WINDOW_SECONDS),
        )
        return parse_edge_report(sample)
