"""The latest output of a bundle's jobs, merged by time and read through the API's log route."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from heapq import merge
from typing import NamedTuple

from starlette.requests import Request

from rmctl.api.http.pages.calls import call
from rmctl.api.http.pages.etag_cache import CACHE_TTL_SECONDS
from rmctl.api.http.pages.logs import log_path
from rmctl.api.http.pages.parts.output import OutputCleaner
from rmctl.api.http.problems import Problem
from rmctl.controllers.fleet.status_index import StatusSnapshot
from rmctl.resources.commands import Name, command
from rmctl.resources.names import Ref
from rmctl.resources.records.log_lines import Line, split_lines
from rmctl.store import nodes, resources
from rmctl.store.db.transaction import Tx

MAX_JOBS = 20
MAX_LINES = 100
MAX_LINE_LENGTH = 500
TAIL_BYTES = 8 * 1024
MAX_CACHED_JOBS = 500
NODE_TIMEOUT_SECONDS = 1.5
"""Well below the time after which the page's script reports a lost connection."""


class Member(NamedTuple):
    """A job that has output. `version` changes with its stored tail, and once per minute."""

    ref: Ref
    label: str
    version: Hashable
    stored: bytes
    is_reachable: bool


class Members(NamedTuple):
    listed: tuple[Member, ...]
    more: int


class LogLine(NamedTuple):
    """`time` is empty if the line is from the stored tail, which has no times."""

    time: str
    job: str
    text: str


class BundleLog(NamedTuple):
    lines: tuple[LogLine, ...]
    more_jobs: int
    command: str


def list_members(tx: Tx, lines: StatusSnapshot, bundle: Ref) -> Members:
    """List the jobs whose output is shown, those with a problem first. Raises NotFound."""
    entry = lines.by_uid.get(resources.get(tx, bundle).uid)
    jobs = sorted(lines.jobs_of(entry) if entry else (), key=lambda job: (not job.is_problem(tx.now), not job.node))
    has_replicas = len({job.name.split("/")[1] for job in jobs}) > 1
    members = []
    for job in jobs[:MAX_JOBS]:
        for tail in nodes.list_log_tails(tx, job.uid)[:1]:
            label = job.name.split("/", 1 if has_replicas else 2)[-1]
            version = (tail.instance, tail.at, hash(tail.text), tx.now // CACHE_TTL_SECONDS)
            ref = Ref("job", job.stored_name, job.project)
            members.append(Member(ref, label, version, tail.text[-TAIL_BYTES:], job.reason != "NodeSilent"))
    return Members(tuple(members), len(jobs[MAX_JOBS:]))


class BundleLogReader:
    """Asks a job's node again only if the job has written more, however many pages are open."""

    def __init__(self) -> None:
        self._cached: OrderedDict[Ref, tuple[Member, list[Line]]] = OrderedDict()

    async def read(self, request: Request, bundle: Ref, members: Members) -> BundleLog:
        """The caller must have access to the bundle's project, because the cache is shared."""
        outputs = await asyncio.gather(*(self._read_cached(request, member) for member in members.listed))
        share = MAX_LINES // max(len(outputs), 1)  # a talkative job must not push out the last words of another
        lines = merge(*(output[-share:] for output in outputs), key=lambda line: line.order)
        follow = command("logs", Name(bundle), "--all-members", "-f")
        return BundleLog(tuple(map(_display, lines)), members.more, follow)

    async def _read_cached(self, request: Request, member: Member) -> list[Line]:
        cached_for, lines = self._cached.get(member.ref, (None, []))
        if cached_for != member:
            lines = (await _fetch(request, member) or _stored_lines(member))[-MAX_LINES:]
        self._cached[member.ref] = member, lines
        self._cached.move_to_end(member.ref)
        if len(self._cached) > MAX_CACHED_JOBS:
            self._cached.popitem(last=False)
        return lines


async def _fetch(request: Request, member: Member) -> list[Line]:
    """Return no lines if the node does not respond in time, or the job has just been deleted."""
    if not member.is_reachable:
        return []
    try:
        async with asyncio.timeout(NODE_TIMEOUT_SECONDS):
            query = {"tailBytes": str(TAIL_BYTES), "timestamps": "1"}
            response = await call(request, "GET", log_path(member.ref), query=query)
    except (TimeoutError, Problem):
        return []
    return list(split_lines(member.label, [response.content], response.headers, is_byte_tail=True))


def _stored_lines(member: Member) -> list[Line]:
    return [Line("", "", member.label, text) for text in member.stored.splitlines()]


def _display(line: Line) -> LogLine:
    text = OutputCleaner().clean(line.text, last=True).rstrip("\n")
    text = text.rpartition("\n")[2]  # a progress bar redraws its line with carriage returns
    return LogLine(line.stamp, line.job, text if len(text) <= MAX_LINE_LENGTH else f"{text[:MAX_LINE_LENGTH]}…")
