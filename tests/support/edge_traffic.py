"""Stands in for an edge node's HAProxy and its agent's counter, given the proxy's real configuration."""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Callable
from itertools import count

from rmctl.resources.records.responses import EdgeReport, InstanceResponses

ROUTE_UID = re.compile(r"set-var\(txn.route\) str\((\S+)\)")
SERVER = re.compile(r"server (\S+)_\d+:(\w+):(\w+) (\S+)")
WINDOW_SECONDS = 60.0


class EdgeTraffic:
    def __init__(self) -> None:
        self._turns = count()
        self._responses: deque[tuple[float, tuple[str, str, str], bool]] = deque()

    def send(self, config: str, requests: int, now: float, fails: Callable[[str, str], bool | None]) -> None:
        """Balance requests over each route's servers. `fails` gets a job and its endpoint; None means no response."""
        for backend in config.split("\nbackend "):
            uid, servers = ROUTE_UID.search(backend), SERVER.findall(backend)
            if uid is None or not servers:
                continue
            for _ in range(requests):
                job, lineup, instance, endpoint = servers[next(self._turns) % len(servers)]
                if (failed := fails(job, endpoint)) is not None:
                    self._responses.append((now, (uid[1], lineup, instance), failed))

    def report(self, now: float) -> EdgeReport:
        while self._responses and self._responses[0][0] <= now - WINDOW_SECONDS:
            self._responses.popleft()
        errors = Counter(key for _, key, failed in self._responses if failed)
        routes: dict[str, list[InstanceResponses]] = {}
        for key, requests in Counter(key for _, key, _ in self._responses).items():
            uid, lineup, instance = key
            routes.setdefault(uid, []).append(InstanceResponses(lineup, instance, requests, errors[key]))
        return EdgeReport(routes)
