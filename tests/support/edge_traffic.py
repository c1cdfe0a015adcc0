"""Stands in for an edge node's HAProxy and its agent's counter, given the proxy's real configuration."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

from rmctl.resources.records.responses import PROMPT_SECONDS, EdgeReport, InstanceResponses

ROUTE_UID = re.compile(r"set-var\(txn.route\) str\((\S+)\)")
SERVER = re.compile(r"server (\S+)_\d+:(\w+):(\w+) (\S+)")
CHECK = re.compile(r"server (\w{12}) \S+:(\d+)")
WINDOW_SECONDS = 60.0


class Request(NamedTuple):
    key: tuple[str, str, str]
    began: float
    ends: float
    failed: bool


def list_checks(config: str) -> dict[str, int]:
    """Return the port of each backend check."""
    return {name: int(port) for name, port in CHECK.findall(config.partition("\nbackend checks")[2])}


class EdgeTraffic:
    def __init__(self) -> None:
        self._turns = count()
        self._requests: list[Request] = []
        self._listed_at: dict[str, float] = {}
        self.seconds_for: Callable[[str], float] = lambda _job: 0.0
        """How long a job takes to answer its next request."""

    def send(self, config: str, requests: int, now: float, fails: Callable[[str, str], bool | None]) -> None:
        """Balance requests over each route's servers. `fails` gets a job and its endpoint; None means no response."""
        for backend in config.split("\nbackend "):
            uid, servers = ROUTE_UID.search(backend), SERVER.findall(backend)
            if uid is None or not servers:
                continue
            for _, _, instance, _ in servers:
                self._listed_at.setdefault(instance, now)
            for _ in range(requests):
                job, lineup, instance, endpoint = servers[next(self._turns) % len(servers)]
                if (failed := fails(job, endpoint)) is not None:
                    self._requests.append(Request((uid[1], lineup, instance), now, now + self.seconds_for(job), failed))

    def report(self, now: float) -> EdgeReport:
        self._requests = [each for each in self._requests if each.ends > now - WINDOW_SECONDS]
        ended = [each for each in self._requests if each.ends <= now]
        errors = Counter(each.key for each in ended if each.failed)
        slow = Counter(each.key for each in ended if each.ends - each.began >= PROMPT_SECONDS)
        waiting = Counter(each.key for each in self._requests if each.began + PROMPT_SECONDS <= now < each.ends)
        routes: dict[str, list[InstanceResponses]] = {}
        for key, requests in (Counter(each.key for each in ended) + waiting).items():
            uid, lineup, instance = key
            row = InstanceResponses(lineup, instance, requests, errors[key], waiting[key], slow[key])
            routes.setdefault(uid, []).append(row)
        return EdgeReport(routes, counted_seconds={tag: now - at for tag, at in self._listed_at.items()})
