"""`GET …/routes/NAME/log`: merges a route's requests from the logs of the edge nodes' proxies."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import keepalive
from rmctl.api.http.envelope import DEFAULT_PROJECT
from rmctl.api.http.operations.agent_log_reader import LogSource, NodeOutput, OutputReader, OutputUnavailable
from rmctl.api.http.operations.job_logs import POLL_SECONDS, TEXT, LogOptions, read_query
from rmctl.api.http.problems import bad_request
from rmctl.api.http.resources.endpoints import ROOT
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Hub, Threads
from rmctl.controllers.providers.agent_commands import ReadOutput
from rmctl.resources.instants import rfc3339_milliseconds
from rmctl.resources.kinds.route import HTTP
from rmctl.resources.kinds.route import Route as RouteResource
from rmctl.resources.labels import PROXY_LABEL
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.records.requests import LoggedRequest, parse_requests
from rmctl.store import listing, resources
from rmctl.store.db.transaction import Tx

MAX_TAIL_LINES = 100_000
LINES_PER_CHUNK = 1000


class Line(NamedTuple):
    at: float
    text: str


Proxies = dict[str, ReadOutput]
"""By edge node, the command that lists its proxy's output."""


class RouteLogRoutes:
    def __init__(self, services: Services, threads: Threads, hub: Hub) -> None:
        self._threads = threads
        self._hub = hub
        self._now = services.now
        self._output = NodeOutput(services, threads)

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/namespaces/{{project}}/routes/{{name}}/log", self.log, methods=["GET"]),
            Route(f"{ROOT}/routes/{{name}}/log", self.log, methods=["GET"]),
        ]

    async def log(self, request: Request) -> Response:
        """Serve a route's requests, oldest first. Takes `sinceSeconds` or `sinceTime`, `tailLines` and `follow`."""
        ref = Ref("route", request.path_params["name"], request.path_params.get("project", DEFAULT_PROJECT))
        options = read_query(request.query_params, self._now())
        interval = keepalive.requested_interval(request) if options.follow else None
        if (options.last_lines or 0) > MAX_TAIL_LINES:
            raise bad_request(f"tailLines: must be at most {MAX_TAIL_LINES}, got {options.last_lines}")
        route = await self._threads.read(lambda tx: resources.get(tx, ref))
        if not isinstance(route, RouteResource) or route.spec.host is None:
            raise bad_request(f"{ref} has no request log: the edge logs only the requests for host names")
        return keepalive.stream(self._stream(route.uid, options), interval, TEXT, {})

    async def _stream(self, uid: str, options: LogOptions) -> AsyncGenerator[bytes, None]:
        reader, began = RouteReader(self._output, uid), self._now()
        since, last_lines = options.since, options.last_lines
        with self._hub.stream():
            while (proxies := await self._hub.read(self._threads, lambda tx: _find_proxies(tx, uid))) is not None:
                async for chunk in reader.read_new(proxies, since, last_lines):
                    yield chunk
                if not options.follow or self._hub.closed:
                    return
                since, last_lines = max(since, began), None
                await asyncio.sleep(POLL_SECONDS)


class RouteReader:
    """Reads one route's lines from every instance of the proxies, and remembers how far it has read."""

    def __init__(self, output: NodeOutput, uid: str) -> None:
        self._output = output
        self._uid = uid
        self._readers: dict[str, OutputReader] = {}
        self._finished: set[LogSource] = set()
        """The instances that have been read to their end, each with its size at that time."""
        self._missing: set[str] = set()

    async def read_new(self, proxies: Proxies, since: float, last_lines: int | None) -> AsyncIterator[bytes]:
        """Yield the lines since the previous call. The limits apply to the instances that it has not read before."""
        reported, self._missing = self._missing, set()
        listings = await asyncio.gather(*(self._output.find(command, [node]) for node, command in proxies.items()))
        self._missing.update(node for _, nodes in listings for node in nodes)
        sources = [source for sources, _ in listings for source in sources]
        self._finished.intersection_update(sources)
        unread = [source for source in sources if source not in self._finished]
        for source in (source for source in unread if source.instance not in self._readers):
            command = replace(proxies[source.node], route_uid=self._uid, since=since, last_lines=last_lines)
            self._readers[source.instance] = OutputReader(self._output, source, command)
        lines = _merge([self._read(source) for source in unread])
        async for chunk in _in_chunks(lines, last_lines):
            yield chunk
        for node in sorted(self._missing - reported):
            yield f"[rmctl: {node} is not responding; its requests are missing]\n".encode()

    async def _read(self, source: LogSource) -> AsyncIterator[Line]:
        """Filter the lines again, because those of another route may belong to another project."""
        reader = self._readers[source.instance]
        try:
            async for data in reader.to_end():
                for request in parse_requests(data):
                    if request.route_uid == self._uid and request.at >= reader.since:
                        yield Line(request.at, _format(request, source.node))
        except OutputUnavailable:
            self._missing.add(source.node)
        else:
            self._finished.add(source)


def _format(request: LoggedRequest, node: str) -> str:
    return (
        f"{rfc3339_milliseconds(request.at)} {node} {job_display_name(request.job) or '-'} {request.status} "
        f"{request.milliseconds}ms {request.response_bytes}B {request.termination} x{request.weight} "
        f"{request.client_text}\n"
    )


async def _merge(streams: Sequence[AsyncIterator[Line]]) -> AsyncIterator[Line]:
    """Merge streams that are each ordered by time."""
    heads = {stream: line for stream in streams if (line := await anext(stream, None))}
    while heads:
        stream = min(heads, key=heads.__getitem__)
        yield heads.pop(stream)
        if line := await anext(stream, None):
            heads[stream] = line


async def _in_chunks(lines: AsyncIterator[Line], last_lines: int | None) -> AsyncIterator[bytes]:
    pending: deque[str] = deque(maxlen=last_lines)
    async for line in lines:
        pending.append(line.text)
        if last_lines is None and len(pending) == LINES_PER_CHUNK:
            yield "".join(pending).encode()
            pending.clear()
    if pending:
        yield "".join(pending).encode()


def _find_proxies(tx: Tx, route_uid: str) -> Proxies | None:
    """Return None if the route has been deleted."""
    if resources.by_uid(tx, route_uid) is None:
        return None
    jobs = (resources.get(tx, ref) for ref in listing.list_refs(tx, "job", (PROXY_LABEL, "true")))
    return {job.spec.job_name: ReadOutput("", job.project, job.name, job.uid) for job in jobs if job.spec.proxy == HTTP}
