"""Watches: a list and the changes after it, over broken connections and compacted logs, until a deadline."""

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
from rmctl.cli.errors import ServerRefused, Unreachable
from rmctl.cli.output.terminal import say
from rmctl.cli.views.summary import Summary, read_table
from rmctl.cli.views.wire import Document

EXPIRED = 410
RETRY_SECONDS = 0.5
GIVE_UP_SECONDS = 60.0
NOTHING = Summary({}, "Unknown", "-")


class Change(NamedTuple):
    """`type` is ADDED, MODIFIED or DELETED, or LISTED for an object of the first list, which SYNCED ends."""

    type: str
    kind: str
    summary: Summary = NOTHING
    project: str = ""
    """For SYNCED: the project of the topic."""

    @property
    def document(self) -> Document:
        return self.summary.document


class Topic(NamedTuple):
    """A watched collection. `project` is empty for that of the session."""

    kind: KindName
    query: Mapping[str, str] = {}
    project: str = ""
    aside: bool = False
    """Adds detail to the others: the watch continues if this topic fails."""
    tables: bool = False
    """Asks for the summaries of the server. Documents are then whole only with `includeObject=Object` in the query."""


class Deadline:
    """A moment of the monotonic clock, `seconds` from now; None is never."""

    def __init__(self, seconds: float | None) -> None:
        self._end = None if seconds is None else time.monotonic() + seconds
        self._cancelled = False

    def cancel(self) -> None:
        """Every later call of `left` raises TimeoutError."""
        self._cancelled = True

    def left(self) -> float | None:
        """Seconds, above 0; None without a deadline. Raises TimeoutError once it has passed."""
        if self._cancelled:
            raise TimeoutError
        if self._end is None:
            return None
        left = self._end - time.monotonic()
        if left <= 0:
            raise TimeoutError
        return left


def watch_all(session: Session, topics: Sequence[Topic], deadline: Deadline) -> Generator[Change, None, None]:
    """Merges the changes of several topics. Each of several topics takes a thread and a connection."""
    if len(topics) == 1:
        yield from watch(session, topics[0], deadline)
        return
    queue: SimpleQueue[Change | Exception] = SimpleQueue()
    for topic in topics:
        own = Session(session.flags)
        own.client.printed_warnings = session.client.printed_warnings
        threading.Thread(target=_enqueue, args=(own, topic, deadline, queue), daemon=True).start()
    try:
        while True:
            found = queue.get()
            if isinstance(found, Exception):
                raise found
            yield found
    finally:
        deadline.cancel()


def _enqueue(session: Session, topic: Topic, deadline: Deadline, queue: SimpleQueue[Change | Exception]) -> None:
    try:
        for change in watch(session, topic, deadline):
            queue.put(change)
            deadline.left()
    except (Unreachable, ServerRefused, TimeoutError) as error:
        if not topic.aside:
            queue.put(error)
    finally:
        session.client.close()


def watch(session: Session, topic: Topic, deadline: Deadline) -> Generator[Change, None, None]:
    """All objects of a topic, then each change. Lists again after a lost connection or a compacted log, so that the
    newest state is never missed. Raises TimeoutError at the deadline, and Unreachable if the server does not answer at
    first or stays away."""
    kind = topic.kind
    path = paths.collection(kind, topic.project or session.project)
    outage = Outage(session)
    with closing(table_client(session) if topic.tables else session.client) as client:
        while True:
            try:
                answer = client.get(path, topic.query)
                outage.end()
                yield from _read_changes("LISTED", topic, answer)
                yield Change("SYNCED", kind.name, project=topic.project)
                revision = str((answer.get("metadata") or {}).get("resourceVersion", ""))
                yield from _stream(client, path, topic, revision, deadline)
            except Unreachable as error:
                client.close()
                deadline.left()
                outage.report(error)
                time.sleep(RETRY_SECONDS)
            except ServerRefused as error:
                if error.code != EXPIRED:
                    raise


class Outage:
    """The time without an answer from the server. Unless `report` is false, its start and end are printed on stderr."""

    def __init__(self, session: Session, *, report: bool = True) -> None:
        self._session = session
        self._say = say if report else lambda _text: None
        self._answered = False
        self._since: float | None = None

    def end(self) -> None:
        self._answered = True
        if self._since is not None:
            self._say(f"rmctl: {self._session.address} answers again")
            self._since = None

    def report(self, error: Unreachable) -> None:
        """Raises `error` again if the server never answered, or not for GIVE_UP_SECONDS."""
        now = time.monotonic()
        if not self._answered or (self._since is not None and now - self._since > GIVE_UP_SECONDS):
            raise error
        if self._since is None:
            self._since = now
            self._say(f"rmctl: {error.message}; retrying")


def _stream(
    client: Client, path: str, topic: Topic, revision: str, deadline: Deadline
) -> Generator[Change, None, None]:
    query = {**topic.query, "watch": "1", "resourceVersion": revision, "allowWatchBookmarks": "true"}
    while True:
        silent = True
        for line in client.stream(path, query, left=deadline.left):
            silent = False
            event = json.loads(line)
            document = event.get("object") or {}
            if event.get("type") == "ERROR":
                code, reason = int(document.get("code") or 500), str(document.get("reason") or "")
                raise ServerRefused(code, reason, str(document.get("message") or ""))
            newer = (document.get("metadata") or {}).get("resourceVersion")
            query["resourceVersion"] = str(newer or query["resourceVersion"])
            if event.get("type") != "BOOKMARK":
                yield from _read_changes(str(event.get("type")), topic, document)
        if silent:
            time.sleep(RETRY_SECONDS)


def _read_changes(type_: str, topic: Topic, answer: Document) -> Generator[Change, None, None]:
    """`answer` is a list, an object or a table of either."""
    for summary in read_table(answer, topic.kind.name):
        yield Change(type_, topic.kind.name, summary)
