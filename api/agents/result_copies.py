"""The effect driver that copies a job's output and files from a cloud instance to the store."""

from __future__ import annotations

import asyncio
import io
import json
import secrets
import tarfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Protocol

import anyio

from rmctl.api.agents.streams import Switchboard
from rmctl.api.stream_calls import AgentCall, Disconnected, read_output
from rmctl.controllers.providers.agent_commands import ReadOutput
from rmctl.controllers.runtime.driver import Safety
from rmctl.resources import streams
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from rmctl.resources.quoting import printable
from rmctl.resources.records.blobs import ROOT
from rmctl.resources.records.effect import (
    UNSUPPORTED,
    Absent,
    Applied,
    ApplyResult,
    Deferred,
    EffectRecord,
    Rejected,
)
from rmctl.resources.records.effect_kinds import SAVE_RESULTS
from rmctl.resources.records.saved_results import (
    COMPLETE,
    INCOMPLETE,
    MAX_FILE_BYTES,
    MAX_LOG_BYTES,
    OMITTED_HEADER,
    PROVIDER,
    Omitted,
    SavedLog,
    SavedResults,
)
from rmctl.store import resources, saved_results
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import blobs
from rmctl.store.store import Store

READ_SECONDS = 10.0
TRANSFER_SECONDS = 40.0
"""The limit for the logs, and again for the files, so that an attempt ends within its claim."""
RETRY_SECONDS = 20.0
MIN_ATTEMPTS = 5
GIVE_UP_SECONDS = 450.0
"""Shorter than the node controller's deadline, so that the failure is stored while the instance still waits."""
ARCHIVE_OVERHEAD_BYTES = 64 * 1024
"""Allows for the archive's first header and its end, which the agent does not count."""


class Unavailable(Exception):
    """The node did not return what was requested. Unless `is_final`, another attempt may succeed."""

    def __init__(self, reason: str, *, is_final: bool = False) -> None:
        super().__init__(reason)
        self.is_final = is_final


class ResultSource(Protocol):
    """Both methods raise Unavailable."""

    def read_output(self, node: str, command: ReadOutput) -> Document: ...

    def read_files(self, node: str, job: Job, max_bytes: int) -> bytes: ...


class ResultDriver:
    """`total_bytes` limits all copies together."""

    provider = PROVIDER
    creates = frozenset[str]()
    safe: Mapping[str, Safety] = {SAVE_RESULTS: "condition"}

    def __init__(self, store: Store, source: ResultSource, monotonic: Callable[[], float], total_bytes: int) -> None:
        self._store = store
        self._source = source
        self._monotonic = monotonic
        self._total_bytes = total_bytes

    def observe(self, _effect: EffectRecord, _reader: object) -> Absent:
        """Copying again is harmless: a copy replaces the previous one atomically, and a failure does not."""
        return Absent()

    def apply(self, effect: EffectRecord) -> ApplyResult:
        node = effect.target
        with self._store.read() as tx:
            job = resources.by_uid(tx, effect.request["job"])
            free_bytes = max(0, self._total_bytes - saved_results.total_bytes(tx))
        if not isinstance(job, Job):
            return Applied("the job has been deleted")
        data, index = bytearray(), SavedResults(node)
        try:
            logs, text = self._read_logs(node, job, min(MAX_LOG_BYTES, free_bytes))
            data, index = text, index._replace(logs=logs)
            archive = self._source.read_files(node, job, min(MAX_FILE_BYTES, free_bytes - len(data)))
            index = index._replace(omitted=_omitted_from(archive))
            data += archive
        except Unavailable as error:
            is_overdue = (effect.started_at or 0.0) >= effect.created_at + GIVE_UP_SECONDS
            if not (error.is_final or (is_overdue and effect.attempts >= MIN_ATTEMPTS)):
                return Deferred(str(error), RETRY_SECONDS)
            index = index._replace(problem=printable(str(error), 200))
            with self._store.read() as tx:
                earlier = saved_results.find(tx, job.uid, node)
            if earlier is not None and earlier.contents.logs == index.logs and not earlier.contents.problem:
                return Rejected(index.problem)  # the earlier copy has the same output, and files too
        upload = self._store.write(partial(saved_results.begin, uid=job.uid, node=node, size=len(data)))
        for number, chunk in saved_results.split(data):
            self._store.write(partial(blobs.add_chunk, upload=upload, number=number, data=chunk))
        self._store.write(partial(_finish, job=job, upload=upload, index=index))
        if index.problem:
            return Rejected(index.problem)
        return Applied(INCOMPLETE if index.left_behind else COMPLETE)

    def _read_logs(self, node: str, job: Job, max_bytes: int) -> tuple[tuple[SavedLog, ...], bytearray]:
        """Read the end of each instance's output. What a short log leaves of its share goes to the longer ones."""
        query, deadline = ReadOutput("", job.project, job.name, job.uid), self._monotonic() + TRANSFER_SECONDS
        instances = sorted(self._source.read_output(node, query)["instances"], key=lambda fields: fields[-1])
        logs, data = list[SavedLog](), bytearray()
        for instance, attempt, began, changed, _size in instances:
            share, offset = (max_bytes - len(data)) // (len(instances) - len(logs)), len(data)
            command = replace(query, instance=instance, last_bytes=share)
            while True:
                chunk = self._source.read_output(node, command)
                if chunk["removed"]:
                    del data[offset:]
                data += chunk["data"]
                if len(data) > offset + share or self._monotonic() > deadline:
                    raise Unavailable(f"{node} did not return the output within the limits")
                if chunk["atEnd"]:
                    break
                command = replace(command, position=chunk["position"])
            size = len(data) - offset
            end = max(size, output_offset(chunk["position"]))
            logs.append(SavedLog(instance, attempt, began, changed, end - size, end, offset))
        return tuple(logs), data


def output_offset(position: str) -> int:
    """Return the offset in an instance's output that an agent's position stands for."""
    offset = position.rpartition(":")[2]
    return int(offset) if offset.isdecimal() and len(offset) < 20 else 0


def _omitted_from(archive: bytes) -> Omitted:
    try:
        with tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as opened:
            root = opened.next()
        return Omitted.of(json.loads("" if root is None else root.pax_headers[OMITTED_HEADER]))
    except (tarfile.TarError, KeyError, ValueError):
        raise Unavailable("the agent sent an invalid archive", is_final=True) from None


def _finish(tx: Tx, job: Job, upload: str, index: SavedResults) -> None:
    if resources.by_uid(tx, job.uid) is None:
        return blobs.discard_upload(tx, upload)
    saved_results.finish(tx, job.uid, upload, index)
    if job.owner is not None:
        resources.enqueue_by_uid(tx, job.owner, 0.0)  # its status names what was left behind
    return None


class AgentResults:
    """Reads from connected agents. It is called from effect workers, and `loop` is the switchboard's."""

    def __init__(
        self,
        send: Callable[[str, ReadOutput, float], ApplyResult],
        switchboard: Switchboard,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._send = send
        self._switchboard = switchboard
        self._loop = loop

    def read_output(self, node: str, command: ReadOutput) -> Document:
        response = self._send(node, replace(command, effect=f"output:{secrets.token_hex()}"), READ_SECONDS)
        if not isinstance(response, Applied) or "atEnd" not in response.detail:
            raise Unavailable(f"{node} did not return the output")
        return response.detail

    def read_files(self, node: str, job: Job, max_bytes: int) -> bytes:
        try:
            return asyncio.run_coroutine_threadsafe(self._download(node, job, max_bytes), self._loop).result()
        except streams.StreamError as error:
            raise Unavailable(error.message, is_final=True) from None
        except (Disconnected, TimeoutError):
            raise Unavailable(f"the transfer from {node} was interrupted") from None

    async def _download(self, node: str, job: Job, max_bytes: int) -> bytes:
        request, limit = streams.Read(ROOT, results_bytes=max_bytes), max_bytes + ARCHIVE_OVERHEAD_BYTES
        async with self._switchboard.open(node, job.uid, (job.project, job.name, job.uid), request) as call:
            if isinstance(call, Rejected) and call.code == UNSUPPORTED:
                raise Unavailable("the agent is too old to send them", is_final=True)
            if not isinstance(call, AgentCall):
                raise Unavailable(f"{node} did not return the files")
            with anyio.fail_after(TRANSFER_SECONDS):
                archive = await read_output(call, limit)
        if len(archive) > limit:
            raise Unavailable("the agent sent an oversized archive", is_final=True)
        return archive
