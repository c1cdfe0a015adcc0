"""The edge's request log, and the counts that agents derive from it."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import add
from typing import NamedTuple

STATUS_CLASSES = ("1xx", "2xx", "3xx", "4xx", "5xx")
BUCKET_MILLISECONDS = (5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 30_000)
"""The exclusive upper bounds of the duration buckets. One more bucket holds the rest. Agents and servers must agree."""
SWITCHING_PROTOCOLS, UNDELIVERED = 101, 499
LEFT_BEFORE_RESPONSE = ("CR", "CQ", "CC", "CH")
"""HAProxy's termination states for a client that did not wait for the response, which it may log as a 503."""
CLIENT_CLOSED = "C"
"""The third letter of the termination state if only the agent has noticed that."""
LATE_HEADER = "L"
"""The fourth letter if the response header took five seconds or longer."""
BROKEN_BY_JOB = "SD"
DURING_BODY = "DL"
"""The second letter of the termination state if the response broke off."""

# The line is not anchored, because HAProxy writes its notices to the same pipe, in several parts.
LINE = re.compile(
    r"rq (\d{13}) (\S+) (\S+) (\d{1,18}|-) (-1|\d{1,3}) (-1|\d{1,18}) (\d{1,20}) (\S{4}) ([^\n]*)\n", re.ASCII
)


class LoggedRequest(NamedTuple):
    at: float
    """When the request ended, in Unix seconds."""
    route_uid: str
    job: str
    """The wire name of the job that was tried last. Empty if the edge responded by itself."""
    weight: int
    """The number of requests that the line stands for."""
    status: int
    milliseconds: int
    response_bytes: int
    termination: str
    client_text: str
    """The client's address, the method and the quoted path. It is never interpreted."""
    is_abandoned: bool = False
    """True if the client left before the response header, unless the job had stopped reading its upload."""
    is_broken: bool = False
    """True if the job broke off a successful response. An early refusal of an upload looks the same, but has a 4xx."""
    is_late: bool = False
    lineup: str = ""
    instance: str = ""
    """These two are as in `InstanceResponses`. Empty unless the server's name ends in `:LINEUP:INSTANCE`."""


@dataclass
class RequestCounts:
    by_status_class: list[int] = field(default_factory=lambda: [0] * len(STATUS_CLASSES))
    by_duration: list[int] = field(default_factory=lambda: [0] * (len(BUCKET_MILLISECONDS) + 1))
    """Omits WebSockets, whose duration is not a latency."""
    milliseconds: int = 0
    """The total duration of the requests in `by_duration`."""

    @property
    def total(self) -> int:
        return sum(self.by_status_class)

    @property
    def server_errors(self) -> int:
        return self.by_status_class[-1]

    def count(self, request: LoggedRequest) -> None:
        self.by_status_class[min(request.status // 100, len(STATUS_CLASSES)) - 1] += request.weight
        if request.status != SWITCHING_PROTOCOLS:
            self.by_duration[bisect_right(BUCKET_MILLISECONDS, request.milliseconds)] += request.weight
            self.milliseconds += request.milliseconds * request.weight

    def merge(self, other: RequestCounts) -> None:
        self.by_status_class = list(map(add, self.by_status_class, other.by_status_class))
        self.by_duration = list(map(add, self.by_duration, other.by_duration))
        self.milliseconds += other.milliseconds


def parse_requests(output: bytes) -> Iterator[LoggedRequest]:
    """Yield the requests in a proxy's output, skipping other lines and an unfinished last one."""
    for match in LINE.finditer(output.decode("latin-1")):
        at, route_uid, server, weight, status, milliseconds, size, termination, client_text = match.groups()
        has_left = int(status) < 100 or termination[2] == CLIENT_CLOSED or termination.startswith(LEFT_BEFORE_RESPONSE)
        broke_off = termination[1] in DURING_BODY and SWITCHING_PROTOCOLS < int(status) < UNDELIVERED
        job, _, suffix = server.rpartition("_")
        yield LoggedRequest(
            int(at) / 1000,
            route_uid,
            job,
            1 if weight == "-" else int(weight),
            UNDELIVERED if has_left or broke_off else int(status),
            max(0, int(milliseconds)),
            int(size),
            termination[:2],
            client_text,
            has_left and not termination.startswith(BROKEN_BY_JOB),
            broke_off and termination.startswith(BROKEN_BY_JOB) and int(status) < 400,
            termination[3] == LATE_HEADER,
            *suffix.split(":")[1:3],
        )


def without_requests(output: bytes, *, is_truncated: bool) -> bytes:
    """Return the other lines of a proxy's output. A line that is cut off at either end may be a request."""
    text = output.decode("latin-1")
    start = text.find("\n") + 1 if is_truncated else 0
    return LINE.sub("", text[start : text.rfind("\n") + 1]).encode("latin-1")
