"""`GET …/jobs/NAME/log`: the output of a job, also after it has exited.

The last 64 KiB of the two newest instances are in the store. Everything else is read from the nodes, part by part.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import keepalive, queries
from rmctl.api.http.envelope import DEFAULT_PROJECT, printable
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.resources.endpoints import ROOT
from rmctl.api.http.resources.node_output import NodeOutput, Reading, Source, Unanswered, gap
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Hub, Threads, changed_within
from rmctl.controllers.providers.agent_commands import ReadOutput
from rmctl.resources.instants import instant, rfc3339
from rmctl.resources.names import Ref, job_key
from rmctl.resources.records.agent_report import LogTail
from rmctl.store import effects, nodes, resources
from rmctl.store.db.transaction import Tx

POLL_SECONDS = 0.5
"""Output changes no revision, so no commit signals it."""
OVERLAP_BYTES = 1024
"""The end of the output sent last, by which its place in the newer output is found."""
MISSING = b"[rmctl: output is missing here: the job writes more than 64 KiB a second]\n"
TEXT = "text/plain; charset=utf-8"
STARTS = ("StartJob", "PrepareJob")


@dataclass(frozen=True)
class Wanted:
    """The output that a request asks for. `attempt` None is the newest one."""

    attempt: int | Literal["previous", "all"] | None = None
    since: float = 0.0
    last_lines: int | None = None
    last_bytes: int | None = None
    follow: bool = False
    until_end: bool = False
    """Follow until the job has ended, and not until it is deleted."""
    gap_mark: str = ""
    """The client's own word for a gap. The number of missing bytes, 0 if unknown, and a newline follow it."""
    timestamps: bool = False
    """Only nodes know the times of lines: the stored end of the output has none."""


@dataclass(frozen=True)
class Known:
    """A job as the store knows it: the end of its output, and the nodes that have had it, the present one first."""

    uid: str
    running: str | None
    """Its instance that runs."""
    tail: LogTail | None
    nodes: tuple[str, ...]


class Newest(NamedTuple):
    """The newest instance of a job, and the nodes on which it has run, the latest first."""

    instance: str | None
    nodes: tuple[str, ...]


class LogRoutes:
    """The output as plain text, exactly as the process wrote it."""

    def __init__(self, services: Services, threads: Threads, hub: Hub) -> None:
        self._threads = threads
        self._hub = hub
        self._now = services.now
        self._output = NodeOutput(services)

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/namespaces/{{project}}/jobs/{{name}}/log", self.log, methods=["GET"]),
            Route(f"{ROOT}/jobs/{{name}}/log", self.log, methods=["GET"]),
        ]

    async def log(self, request: Request) -> Response:
        """Query parameters: see `read_query`."""
        key = job_key(request.path_params["name"])
        name = key.wire if key else request.path_params["name"]
        ref = Ref("job", name, request.path_params.get("project", DEFAULT_PROJECT))
        wanted = read_query(request.query_params, self._now())
        interval = keepalive.requested_interval(request) if wanted.follow else None
        known = await self._threads.read(lambda tx: _find(tx, ref, wanted.attempt))
        order = ReadOutput("", ref.project, ref.name, known.uid, since=wanted.since, timestamps=wanted.timestamps)
        asked = known.nodes[:1] if wanted.attempt is None else known.nodes
        sources, missing = await self._output.find(order, asked)
        chosen = choose(sources, wanted.attempt, known.running)
        if not chosen and isinstance(wanted.attempt, int) and not missing:
            attempts = ", ".join(str(one.attempt) for one in sources) or "none"
            raise Problem(404, "NotFound", f"{ref}: no output of attempt {wanted.attempt}; there is that of {attempts}")
        if chosen or (wanted.follow and asked and not missing):
            headers = {**_headers_of(chosen, wanted), **({"Rmctl-Log-Missing": ",".join(missing)} if missing else {})}
            if wanted.attempt is None and wanted.since and has_earlier(sources, known.nodes, wanted.since):
                headers["Rmctl-Log-Earlier"] = "true"
            return keepalive.stream(self._stream(order, known, chosen, wanted), interval, TEXT, headers)
        headers = _headers(known.tail) | ({"Rmctl-Log-Stored": ",".join(missing)} if missing else {})
        stored = known.tail.text if known.tail else b""
        text = _end_of(stored, wanted)
        if len(text) < len(stored):
            headers["Rmctl-Log-Truncated"] = "true"
        if wanted.since and known.tail is not None:  # the stored output has one time: that of its last line
            if known.tail.at < wanted.since:
                text = b""
            elif text:
                headers["Rmctl-Log-Untimed"] = "true"
        if wanted.follow:
            return keepalive.stream(self._follow_stored(known, text, wanted), interval, TEXT, headers)
        return Response(text, media_type=TEXT, headers=headers)

    async def _stream(
        self, order: ReadOutput, known: Known, sources: list[Source], wanted: Wanted
    ) -> AsyncGenerator[bytes, None]:
        order = replace(order, last_lines=wanted.last_lines, last_bytes=wanted.last_bytes)
        reading = None
        for source in sources:
            if len(sources) > 1:
                yield _title(source)
            reading = Reading(self._output, source, order, wanted.gap_mark)
            try:
                async for data in reading.to_end():
                    yield data
            except Unanswered:
                if wanted.follow and source is sources[-1]:
                    break  # it goes on there as soon as the node answers
                yield f"[rmctl: {source.node} does not answer, and has more output]\n".encode()
        if wanted.follow:
            order = replace(order, since=0.0, last_lines=None, last_bytes=None)
            async for data in self._follow(order, known, reading, wanted):
                yield data

    async def _follow(
        self, order: ReadOutput, known: Known, reading: Reading | None, wanted: Wanted
    ) -> AsyncGenerator[bytes, None]:
        """The output from now on, of this instance and of those after it. Ends when the job is deleted.

        While the node is away it waits, and then goes on where it was.
        """
        with self._hub.stream() as changed:
            while not self._hub.closed:
                changed.clear()
                await changed_within(changed, POLL_SECONDS)
                ended = wanted.until_end and await self._hub.read(self._threads, lambda tx: _has_ended(tx, known.uid))
                written = False
                with suppress(Unanswered):
                    if reading is not None:
                        async for data in reading.to_end():
                            written = True
                            yield data
                if written:
                    continue
                now = await self._hub.read(self._threads, lambda tx: _find_newest(tx, known.uid))
                if now is None:
                    return
                sources: list[Source] = []
                if reading is None or now.instance != reading.source.instance:
                    sources, _ = await self._output.find(order, now.nodes[:1])
                if sources and (reading is None or sources[-1].began > reading.source.began):
                    reading = Reading(self._output, sources[-1], order, wanted.gap_mark)
                elif ended:
                    return

    async def _follow_stored(self, known: Known, text: bytes, wanted: Wanted) -> AsyncGenerator[bytes, None]:
        """As `_follow`, for nodes whose agents do not return output: by the last 64 KiB that the store has."""
        last = known.tail
        missing = gap(0, wanted.gap_mark, line_open=False) if wanted.gap_mark else MISSING
        yield text
        with self._hub.stream() as changed:
            while not self._hub.closed:
                changed.clear()
                await changed_within(changed, POLL_SECONDS)
                ended = wanted.until_end and await self._hub.read(self._threads, lambda tx: _has_ended(tx, known.uid))
                exists, now = await self._hub.read(self._threads, lambda tx: _current(tx, known.uid))
                if now is not None and (last is None or now.text != last.text or now.instance != last.instance):
                    same = last is not None and now.instance == last.instance
                    before = last.text if same and last else b""
                    if now.truncated and not before:
                        yield missing
                    yield new_output(before, now.text, missing)
                    last = now
                if not exists or ended:
                    return


def read_query(query: Mapping[str, str], now: float) -> Wanted:
    """`attempt`, `previous` or `all`; `sinceSeconds` or `sinceTime`; `tailLines` or `tailBytes`; `follow`, `untilEnd`;
    `gapMark`; `timestamps`.

    Raises a 400 problem.
    """
    number, previous, everything = (
        queries.number(query, "attempt"),
        queries.flag(query, "previous"),
        queries.flag(query, "all"),
    )
    chosen = {"attempt": number is not None, "previous": previous, "all": everything}
    given = [name for name, asked in chosen.items() if asked]
    if len(given) > 1:
        raise bad_request(f"{given[0]} and {given[1]} cannot be combined")
    ago, at = queries.number(query, "sinceSeconds"), query.get("sinceTime", "")
    try:
        since = instant(at) if at else 0.0 if ago is None else now - ago
    except ValueError:
        raise bad_request(f'sinceTime: expected a time such as 2026-01-31T10:00:00Z, got "{printable(at)}"') from None
    lines, size, follow = (
        queries.number(query, "tailLines"),
        queries.number(query, "tailBytes"),
        queries.flag(query, "follow"),
    )
    until_end = queries.flag(query, "untilEnd")
    return Wanted(
        "all" if everything else "previous" if previous else number,
        since,
        lines,
        size,
        follow and not previous,
        until_end,
        query.get("gapMark", ""),
        queries.flag(query, "timestamps"),
    )


def choose(sources: list[Source], attempt: int | str | None, running: str | None) -> list[Source]:
    """The instances whose output was asked for, oldest first. `previous` is the one before the `running` one."""
    match attempt:
        case "all":
            return sources
        case "previous":
            return [one for one in sources if one.instance != running][-1:]
        case None:
            return sources[-1:]
        case _:
            return [one for one in sources if one.attempt == attempt][-1:]


def has_earlier(sources: list[Source], nodes: tuple[str, ...], since: float) -> bool:
    """Whether an attempt before the newest one may have output of this time. Only the newest node was asked."""
    return len(nodes) > 1 or any(one.changed >= since for one in sources[:-1])


def _title(source: Source) -> bytes:
    return f"[rmctl: attempt {source.attempt} on {source.node}, from {rfc3339(float(int(source.began)))}]\n".encode()


def _headers_of(chosen: list[Source], wanted: Wanted) -> dict[str, str]:
    """`Truncated` says that the answer has only the end of the output, and `Bytes` how much there is."""
    if len(chosen) != 1:
        return {}
    one = chosen[0]
    headers = {"Rmctl-Log-Instance": one.instance, "Rmctl-Log-Attempt": str(one.attempt)}
    if wanted.last_bytes is not None and one.bytes > wanted.last_bytes:
        headers |= {"Rmctl-Log-Truncated": "true", "Rmctl-Log-Bytes": str(one.bytes)}
    return headers


def _end_of(text: bytes, wanted: Wanted) -> bytes:
    """The part of the stored output that was asked for, as far as it is known."""
    if wanted.last_lines is not None:
        lines = text.splitlines(keepends=True)
        return b"".join(lines[max(0, len(lines) - wanted.last_lines) :])
    return text if wanted.last_bytes is None else text[max(0, len(text) - wanted.last_bytes) :]


def _headers(tail: LogTail | None) -> dict[str, str]:
    if tail is None:
        return {}
    headers = {"Rmctl-Log-Instance": tail.instance, "Rmctl-Log-Attempt": str(tail.attempt)}
    return {**headers, **({"Rmctl-Log-Truncated": "true"} if tail.truncated else {})}


def new_output(before: bytes, now: bytes, missing: bytes = MISSING) -> bytes:
    """The output in `now` that was not yet in `before`: both are the last bytes of one growing text.

    If they have nothing in common, `missing` stands between them, and the line after it is whole.
    """
    if now.startswith(before):
        return now[len(before) :]
    overlap = before[-OVERLAP_BYTES:]
    at = now.rfind(overlap)
    if at >= 0:
        return now[at + len(overlap) :]
    _, newline, whole = now.partition(b"\n")
    return (b"" if before.endswith(b"\n") else b"\n") + missing + (whole if newline else now)


def _find(tx: Tx, ref: Ref, attempt: int | str | None) -> Known:
    job = resources.get(tx, ref)
    alive = [one for one in nodes.list_instances(tx, uid=job.uid) if one.alive and one.state != "prepared"]
    running = max(alive, key=lambda one: one.started_at or 0.0).id if alive else None
    tails = nodes.list_log_tails(tx, job.uid)
    if isinstance(attempt, int):
        tails = tuple(tail for tail in tails if tail.attempt == attempt)
    tail = select_tail(tails, previous=attempt == "previous" and running is not None)
    return Known(job.uid, running, tail, _newest(tx, job.uid).nodes)


def _has_ended(tx: Tx, uid: str) -> bool:
    """Whether the job runs no more, and will not run again by itself."""
    job = resources.by_uid(tx, uid)
    return job is None or job.status.phase in ("completed", "dropped")


def _find_newest(tx: Tx, uid: str) -> Newest | None:
    """None if the job was deleted."""
    return None if resources.by_uid(tx, uid) is None else _newest(tx, uid)


def _newest(tx: Tx, uid: str) -> Newest:
    instances = [one for one in nodes.list_instances(tx, uid=uid) if one.state != "prepared"]
    latest = sorted(instances, key=lambda one: (one.alive, one.started_at or 0.0), reverse=True)
    older = [one.target for one in reversed(effects.list_of(tx, uid)) if one.kind in STARTS and one.attempts]
    places = tuple(dict.fromkeys([*(one.node for one in latest), *older]))
    return Newest(latest[0].id if latest else None, places)


def _current(tx: Tx, uid: str) -> tuple[bool, LogTail | None]:
    return resources.by_uid(tx, uid) is not None, select_tail(nodes.list_log_tails(tx, uid), previous=False)


def select_tail(tails: tuple[LogTail, ...], *, previous: bool) -> LogTail | None:
    """The tail of the newest instance, or of the one before it; `tails` come newest first."""
    index = 1 if previous else 0
    return tails[index] if index < len(tails) else None
