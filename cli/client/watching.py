"""List-and-watch with a deadline, recovering from lost connections and change log compaction."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing
from queue import SimpleQueue
from typing import NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import table_client
from rmctl.cli.client.http import Client
from rmctl.cli.client.kinds import KindName
from rmctl.cli.client.session import Session
from rmctl.cli.errors import ApiStatusError, Unreachable
from rmctl.cli.output.terminal import print_info
from rmctl.cli.views.summary import Summary, read_table
from rmctl.cli.views.wire import Document

EXPIRED = 410
RETRY_SECONDS = 0.5
MAX_OUTAGE_SECONDS = 60.0
EMPTY_SUMMARY = Summary({}, "Unknown", "-")


class WatchChange(NamedTuple):
    """A watch event. `type` is ADDED, MODIFIED, DELETED, LISTED (an item of the initial list) or SYNCED (its end)."""

    type: str
    kind: str
    summary: Summary = EMPTY_SUMMARY
    project: str = ""
    """The topic's project. Set only for SYNCED."""

    @property
    def document(self) -> Document:
        return self.summary.document


class Topic(NamedTuple):
    """A collection to watch. An empty `project` means the session's project."""

    kind: KindName
    query: Mapping[str, str] = {}
    project: str = ""
    optional: bool = False
    """If true, the topic only adds detail, and the watch continues when it fails."""
    tables: bool = False
    """Request server-side summaries. Documents are then complete only if the query has `includeObject=Object`."""


class Deadline:
    """A deadline on the monotonic clock, `seconds` from now. None means no deadline."""

    def __init__(self, seconds: float | None) -> None:
        self._end = None if seconds is None else time.monotonic() + seconds
        self._cancelled = False

    def cancel(self) -> None:
        """Expire the deadline immediately."""
        self._cancelled = True

    def remaining_seconds(self) -> float | None:
        """Return the remaining seconds (always positive), or None if there is no deadline. Raises TimeoutError."""
        if self._cancelled:
            raise TimeoutError
        if self._end is None:
            return None
        remaining = self._end - time.monotonic()
        if remaining <= 0:
            raise TimeoutError
        return remaining


def watch_all(session: Session, topics: Sequence[Topic], deadline: Deadline) -> Generator[WatchChange, None, None]:
    """Merge the changes of several topics. With more than one topic, each gets its own thread and connection."""
    if len(topics) == 1:
        yield from watch(session, topics[0], deadline)
        return
    queue: SimpleQueue[WatchChange | Exception] = SimpleQueue()
    for topic in topics:
        topic_session = Session(session.flags)
        topic_session.client.printed_warnings = session.client.printed_warnings
        threading.Thread(target=_enqueue, args=(topic_session, topic, deadline, queue), daemon=True).start()
    try:
        while True:
            item = queue.get()
            if isinstance(item, Exception):
                raise item
            yield item
    finally:
        deadline.cancel()


def _enqueue(session: Session, topic: Topic, deadline: Deadline, queue: SimpleQueue[WatchChange | Exception]) -> None:
    try:
        for change in watch(session, topic, deadline):
            queue.put(change)
            deadline.remaining_seconds()
    except (Unreachable, ApiStatusError, TimeoutError) as error:
        if not topic.optional:
            queue.put(error)
    finally:
        session.client.close()


def watch(session: Session, topic: Topic, deadline: Deadline) -> Generator[WatchChange, None, None]:
    """Yield every object of a topic, then each change.

    Lists again after a lost connection or a log compaction, so the latest state is never missed. Raises TimeoutError
    at the deadline, and Unreachable if the first request fails or the server stays down.
    """
    kind = topic.kind
    path = paths.collection(kind, topic.project or session.project)
    outage = Outage(session)
    with closing(table_client(session) if topic.tables else session.client) as client:
        while True:
            try:
                response = client.get(path, topic.query)
                outage.end()
                yield from _read_changes(session, "LISTED", topic, response)
                yield WatchChange("SYNCED", kind.name, project=topic.project)
                revision = str((response.get("metadata") or {}).get("resourceVersion", ""))
                yield from _stream(session, client, path, topic, revision, deadline)
            except Unreachable as error:
                client.close()
                deadline.remaining_seconds()
                outage.report(error)
                time.sleep(RETRY_SECONDS)
            except ApiStatusError as error:
                if error.code != EXPIRED:
                    raise


class Outage:
    """Tracks how long the server has been unreachable.

    If `report` is true, the start and end of each outage are printed on stderr.
    """

    def __init__(self, session: Session, *, report: bool = True) -> None:
        self._session = session
        self._print = print_info if report else lambda _text: None
        self._has_responded = False
        self._since: float | None = None

    def end(self) -> None:
        self._has_responded = True
        if self._since is not None:
            self._print(f"rmctl: {self._session.address} is reachable again")
            self._since = None

    def report(self, error: Unreachable) -> None:
        """Record a failure. Re-raises `error` if the server has never responded, or has been down for too long."""
        now = time.monotonic()
        if not self._has_responded or (self._since is not None and now - self._since > MAX_OUTAGE_SECONDS):
            raise error
        if self._since is None:
            self._since = now
            self._print(f"rmctl: {error.message}; retrying")


def _stream(
    session: Session, client: Client, path: str, topic: Topic, revision: str, deadline: Deadline
) -> Generator[WatchChange, None, None]:
    query = {**topic.query, "watch": "1", "resourceVersion": revision, "allowWatchBookmarks": "true"}
    while True:
        is_empty = True
        for line in client.stream(path, query, left=deadline.remaining_seconds):
            is_empty = False
            event = json.loads(line)
            document = event.get("object") or {}
            if event.get("type") == "ERROR":
                code, reason = int(document.get("code") or 500), str(document.get("reason") or "")
                raise ApiStatusError(code, reason, str(document.get("message") or ""))
            version = (document.get("metadata") or {}).get("resourceVersion")
            query["resourceVersion"] = str(version or query["resourceVersion"])
            if event.get("type") != "BOOKMARK":
                yield from _read_changes(session, str(event.get("type")), topic, document)
        if is_empty:
            time.sleep(RETRY_SECONDS)


def _read_changes(session: Session, type_: str, topic: Topic, response: Document) -> Generator[WatchChange, None, None]:
    """Yield a change for each resource in the response, which is a list, a single object, or a Table of either."""
    for summary in read_table(response, topic.kind.name):
        yield WatchChange(type_, topic.kind.name, summary.scoped(session.scope_message))
