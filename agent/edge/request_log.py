"""Counts the requests in the log of the node's HAProxy, and reads one route's lines from it."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from rmctl.agent.edge.open_requests import OpenRequests
from rmctl.agent.edge.response_counts import InstanceKey, ResponseCounts, to_wire
from rmctl.agent.logs import reading as logs
from rmctl.agent.logs.reading import LogChunk, LogFile
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.durations import HOUR
from rmctl.resources.records.requests import LoggedRequest, RequestCounts, parse_requests

MAX_BYTES_PER_SAMPLE = 8 * 1024 * 1024
RECENT_SECONDS = 60.0
CUT_BY_AGENT = "K"
"""A request with this termination state says nothing about its job."""
IDLE_ROUTE_SECONDS = 24 * HOUR
"""A route's totals are dropped after this long without a request, because the agent is not told of its deletion."""


@dataclass
class Interval:
    """The requests between two samples, by route UID and job."""

    began: float
    ended: float
    counts: defaultdict[tuple[str, str], RequestCounts] = field(default_factory=lambda: defaultdict(RequestCounts))
    responses: defaultdict[InstanceKey, ResponseCounts] = field(default_factory=lambda: defaultdict(ResponseCounts))
    is_incomplete: bool = False

    def count(self, request: LoggedRequest, listed_at: dict[str, float]) -> None:
        """A proxy cannot be inspected while it reloads, so a request may be the first sign of its instance."""
        self.counts[request.route_uid, request.job].count(request)
        if request.instance and not request.termination.startswith(CUT_BY_AGENT):
            key = request.route_uid, request.lineup, request.instance
            listed_at[request.instance] = min(listed_at.get(request.instance, request.at), request.at)
            self.responses[key].count(request, listed_at[request.instance])


class RequestCounter:
    """Counts the requests since the agent started. A sample may be lost, so each one repeats the totals."""

    def __init__(self, now: float) -> None:
        self._started_at = self._sampled_at = now
        self._positions: dict[str, str] = {}
        """How far each instance's log has been counted."""
        self._totals: defaultdict[str, RequestCounts] = defaultdict(RequestCounts)
        self._last_request_at: dict[str, float] = {}
        self._recent: deque[Interval] = deque()
        self._waiting: Mapping[InstanceKey, int] = {}
        self._listed_at: dict[str, float] = {}
        self._counted_seconds: dict[str, float] = {}

    def sample(self, directory: Path, now: float, open_requests: OpenRequests | None = None) -> wire.Requests:
        """Count the new lines in the proxy's log directory, including the last ones of an instance that has exited."""
        interval, self._sampled_at = Interval(self._sampled_at, now), now
        if open_requests is not None:
            self._note_open_requests(open_requests, interval)
        files = logs.list_files(directory)
        self._positions = {
            instance: self._count([file for file in files if file.instance == instance], interval)
            for instance in {file.instance for file in files if file.changed >= self._started_at}
        }
        if open_requests is not None:
            self._counted_seconds = {tag: now - self._listed_at[tag] for tag in open_requests.instances}
        self._add_to_totals(interval)
        self._recent.append(interval)
        while len(self._recent) > 1 and not 0 <= now - self._recent[0].ended < RECENT_SECONDS:
            self._recent.popleft()
        return self._to_wire()

    def _note_open_requests(self, open_requests: OpenRequests, interval: Interval) -> None:
        """A slow proxy loads an instance long after it was given it, and serves none of its requests meanwhile."""
        self._waiting = open_requests.waiting
        listed_at = max(open_requests.listed_at, interval.began)
        recent = {tag for earlier in self._recent for _, _, tag in earlier.responses}
        self._listed_at = {tag: self._listed_at.get(tag, listed_at) for tag in open_requests.instances | recent}

    def _count(self, files: list[LogFile], interval: Interval) -> str:
        """Add one instance's new lines to the interval, and return the position after them."""
        position, remaining = self._positions.get(files[0].instance, ""), MAX_BYTES_PER_SAMPLE
        while remaining > 0:
            chunk = logs.read_lines(files, position=position, since=self._started_at)
            for request in filter(self._is_new, parse_requests(chunk.data)):
                interval.count(request, self._listed_at)
            interval.is_incomplete |= bool(chunk.removed)
            if chunk.at_end:
                return chunk.position
            position, remaining = chunk.position, remaining - logs.MAX_CHUNK_BYTES
        interval.is_incomplete = True
        return logs.read(files, last_bytes=0).position

    def _is_new(self, request: LoggedRequest) -> bool:
        """The agent's previous process has counted the earlier requests."""
        return request.at >= self._started_at

    def _add_to_totals(self, interval: Interval) -> None:
        for (route, _), counts in interval.counts.items():
            self._totals[route].merge(counts)
            self._last_request_at[route] = interval.ended
        for route in [route for route, at in self._last_request_at.items() if interval.ended - at > IDLE_ROUTE_SECONDS]:
            del self._totals[route], self._last_request_at[route]

    def _to_wire(self) -> wire.Requests:
        recent: defaultdict[tuple[str, str], RequestCounts] = defaultdict(RequestCounts)
        for interval in self._recent:
            for key, counts in interval.counts.items():
                recent[key].merge(counts)
        return wire.Requests(
            totals=_counts_to_wire({(route, ""): counts for route, counts in self._totals.items()}),
            recent=_counts_to_wire(recent),
            recent_seconds=self._recent[-1].ended - self._recent[0].began,
            incomplete=any(interval.is_incomplete for interval in self._recent),
            by_instance=self._responses_to_wire(),
            counts_instances=True,
            counted_seconds=self._counted_seconds,
        )

    def _responses_to_wire(self) -> list[wire.InstanceResponses]:
        periods: defaultdict[InstanceKey, list[ResponseCounts]] = defaultdict(list)
        for interval in self._recent:
            for key, counts in interval.responses.items():
                periods[key].append(counts)
        return to_wire(periods, self._waiting)


def _counts_to_wire(counts: Mapping[tuple[str, str], RequestCounts]) -> Iterator[wire.RequestCounts]:
    return (wire.RequestCounts(route_uid=route, job=job, **vars(each)) for (route, job), each in counts.items())


def read_route(files: list[LogFile], uid: str, position: str, since: float, last_lines: int | None) -> LogChunk:
    """Like `logs.read`, but return and count only one route's lines."""
    marker = f" {uid} ".encode()
    if not position and last_lines is not None:
        position = logs.find_last_lines_with(files, marker, last_lines)
    chunk = logs.read_lines(files, position=position, since=since)
    return replace(chunk, data=b"".join(line for line in chunk.data.splitlines(keepends=True) if marker in line))
