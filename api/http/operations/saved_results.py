"""Serves `logs` and `cp` from the server's copy of a job's results, once their cloud instance is gone."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator

from anyio import to_thread

from rmctl.agent import trees
from rmctl.api.agents.result_copies import output_offset
from rmctl.api.http.notices import is_node_gone
from rmctl.controllers.providers.agent_commands import ReadOutput
from rmctl.resources import streams
from rmctl.resources.archives import InvalidArchive
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.blobs import ROOT
from rmctl.resources.records.images import JOB_DIRECTORY
from rmctl.resources.records.saved_results import JOB_TREE, TASK_TREE
from rmctl.resources.streams import INDEX, Exit, Frame, Read, StreamChannel, StreamError
from rmctl.store import resources, saved_results
from rmctl.store.db.transaction import Tx
from rmctl.store.saved_results import SavedCopy
from rmctl.store.specs.blobs import CHUNK_BYTES
from rmctl.store.store import Store

LOG_CHUNK_BYTES = 1024 * 1024


def find_copy(tx: Tx, uid: str, node: str) -> SavedCopy | None:
    """Return a job's copy from a node that will not respond again. Until then, the node may have more."""
    resource = resources.by_name(tx, Node, node)
    is_leaving = resource is not None and resource.status.terminate is not None
    return saved_results.find(tx, uid, node) if is_leaving or is_node_gone(tx, node) else None


def read_output(tx: Tx, node: str, command: ReadOutput) -> Document | None:
    """Respond as the node's agent would, but without the times of lines. Returns None if there is no copy."""
    copy = find_copy(tx, command.job_uid, node)
    if copy is None or not copy.contents.logs:
        return None
    response: Document = {"data": b"", "position": command.position, "atEnd": True, "removed": 0, "isSaved": True}
    if not command.instance:
        instances = [(log.instance, log.attempt, log.began, log.changed, log.end) for log in copy.contents.logs]
        return {**response, "instances": instances}
    log = next((log for log in copy.contents.logs if log.instance == command.instance), None)
    if log is None:
        return None
    start, end = 0, log.end
    if command.task is not None:
        if command.task.log_begin is None or command.task.log_end is None:
            return None
        start, end = command.task.log_begin, min(end, command.task.log_end)

    def read(first: int, last: int) -> bytes:
        shift = log.offset - log.first
        return saved_results.read(tx, copy.data, first + shift, last + shift) if first < last else b""

    if command.position:
        start = output_offset(command.position)
    elif command.last_lines is not None:
        text = read(max(start, log.first), end)
        if (size := _size_of_last_lines(text, command.last_lines)) < len(text):
            start = end - size
    elif command.last_bytes is not None:
        start = max(start, end - command.last_bytes)
    elif command.since > log.changed:
        start = end
    first = min(end, max(start, log.first))
    last = min(end, first + LOG_CHUNK_BYTES)
    chunk = {"data": read(first, last), "position": f"0:0:{last}", "removed": max(0, first - start)}
    return {**response, **chunk, "atEnd": last == end}


def _size_of_last_lines(text: bytes, count: int) -> int:
    cut = len(text) - text.endswith(b"\n")
    for _ in range(count):
        if (cut := text.rfind(b"\n", 0, cut)) < 0:
            return len(text)
    return max(0, len(text) - cut - 1)


class SavedFiles:
    """Stands in for the call of an agent that responds to a `Read`."""

    def __init__(self, store: Store, copy: SavedCopy, job: Job, request: Read) -> None:
        self._store = store
        self._copy = copy
        self._frames = self._respond(job, request)

    async def read(self) -> bytes:
        return (await to_thread.run_sync(next, self._frames)).encode()

    async def write(self, _message: bytes) -> None:
        """The client sends only pings."""

    def _respond(self, job: Job, request: Read) -> Iterator[Frame]:
        index, path = self._copy.contents, posixpath.normpath(request.task_path)
        if job.spec.image and f"{path}/".startswith(f"{JOB_DIRECTORY}/"):
            path = posixpath.relpath(path, JOB_DIRECTORY)
        candidates = [trees.join(JOB_TREE, path)]
        if request.task is not None:
            own = trees.join(TASK_TREE, str(request.task), path)
            candidates = [own] if path == ROOT else [own, *candidates]
        if index.problem or path.partition("/")[0] in ("", ".."):
            candidates = []
        left_behind = f"not copied from {index.node}: {index.left_behind}" if index.left_behind else ""
        try:
            names = {header.name for header, _ in self._members()} if candidates else set()
            tree = next((candidate for candidate in candidates if candidate in names), None)
            if tree is None:
                problem = f'cannot read "{path}": {index.node} no longer exists, and the server has no copy of it'
                yield streams.status_frame(StreamError(500, "CopyFailed", problem, left_behind))
                return
            if request.task is not None and tree != candidates[0] and INDEX not in request.path:
                yield _warning(f'"{path}" is not in the RM_TASK_DIR of task {request.task}; copying the shared one')
            if index.omitted.files and any(name.startswith(f"{tree}/") for name in names):
                yield _warning(f'"{path}" may be incomplete; {left_behind}')
            name = trees.name_of(posixpath.normpath(request.task_path))
            for chunk in trees.encode(self._subtree(tree), name):
                yield from streams.split(StreamChannel.OUTPUT, chunk)
        except InvalidArchive as error:
            yield streams.status_frame(StreamError(500, "CopyFailed", f"the server's copy {error}"))
        else:
            yield streams.status_frame(Exit())

    def _subtree(self, tree: str) -> Iterator[trees.Member]:
        for header, content in self._members():
            if f"{header.name}/".startswith(f"{tree}/"):
                header.name = posixpath.relpath(header.name, tree)
                yield header, content

    def _members(self) -> Iterator[trees.Member]:
        return trees.decode(self._chunks(), ROOT, lambda _warning: None)

    def _chunks(self) -> Iterator[bytes]:
        data = self._copy.data
        for start in range(self._copy.contents.archive_offset, data.bytes, 4 * CHUNK_BYTES):
            with self._store.read() as tx:
                chunk = saved_results.read(tx, data, start, start + 4 * CHUNK_BYTES)
            yield chunk


def _warning(text: str) -> Frame:
    return Frame(StreamChannel.ERROR, f"rmctl: warning: {text}\n".encode(errors="backslashreplace"))
