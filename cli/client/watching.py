"""`follow`: the list-and-watch loop of every command that waits."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing
from http import HTTPStatus
from queue import SimpleQueue
from typing import NamedTuple

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import table_client
from rmctl.cli.client.kinds import KindName
from rmctl.cli.client.outages import RETRY_SECONDS, Deadline, Outage
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.transport.http import ApiClient
from rmctl.cli.errors import ApiStatusError
from rmctl.cli.views.summary import Summary, read_table
from rmctl.cli.views.wire import Document, project_and_name, uid_of


class Topic(NamedTuple):
    """A collection to watch. An empty `project` means the session's project."""

    kind: KindName
    query: Mapping[str, str] = {}
    project: str = ""
    optional: bool = False
    """If true, the topic only adds detail, and the watch continues when it fails."""
    tables: bool = False
    """Request server-side summaries. Documents are then complete only if the query has `includeObject=Object`."""
    must_be_current: bool = False
    """If true, nothing is taken from a server that cannot write, and the watch fails with OutOfDate if that lasts."""


class WatchChange(NamedTuple):
    """A change to one resource. `type` is ADDED, MODIFIED, DELETED or LISTED (an item of a list)."""

    type: str
    kind: str
    summary: Summary

    @property
    def document(self) -> Document:
        return self.summary.document


class Update(NamedTuple):
    """A list of a topic, or one change to it."""

    topic: Topic
    changes: Sequence[WatchChange]
    is_list: bool
    current: Mapping[tuple[str, str], Summary]
    """Everything that the topic now contains, by project and name. It is valid until the next update."""

    @property
    def documents(self) -> list[Document]:
        return [summary.document for summary in self.current.values()]


class Gone(ApiStatusError):
    """An awaited resource was deleted. Another one may have its name by now."""

    def __init__(self, target: Target) -> None:
        super().__init__(HTTPStatus.NOT_FOUND.value, "NotFound", f"{target} was deleted")


class _Response(NamedTuple):
    """A list or a watch event. `position` is that of its topic."""

    position: int
    type: str
    summaries: Sequence[Summary]


def follow(session: Session, topics: Sequence[Topic], deadline: Deadline) -> Generator[Update, None, None]:
    """Yield a list of each topic, and then each change.

    Lists again after an outage or a log compaction. A resource that has disappeared in the meantime, or whose name has
    been reused, is reported as DELETED. Raises TimeoutError at the deadline, and Unreachable if the server has never
    responded or stays down.
    """
    states: list[dict[tuple[str, str], Summary]] = [{} for _ in topics]
    with closing(_watch_all(session, topics, deadline)) as responses:
        for response in responses:
            topic, current = topics[response.position], states[response.position]
            changes = [WatchChange(type_, topic.kind.name, summary) for type_, summary in _apply(response, current)]
            yield Update(topic, changes, response.type == "LISTED", current)


def follow_one(session: Session, target: Target, deadline: Deadline) -> Generator[Document, None, None]:
    """Yield a resource's current state, and then each later one. Raises Gone, and whatever `follow` raises."""
    topic = Topic(target.kind, {"fieldSelector": f"metadata.name={target.name}"}, target.project)
    with closing(follow(session, [topic], deadline)) as updates:
        for update in updates:
            document = next(filter(target.matches, update.documents), None)
            if document is None:
                raise Gone(target)
            target = target.pinned_to(document)
            yield document


def _apply(response: _Response, current: dict[tuple[str, str], Summary]) -> Iterator[tuple[str, Summary]]:
    """Update `current`, and yield the changes, including the deletions that the response only implies."""
    received = {project_and_name(summary.document): summary for summary in response.summaries}
    if response.type == "LISTED":
        for key in sorted(current.keys() - received.keys()):
            yield "DELETED", current.pop(key)
    for key, summary in received.items():
        is_namesake = key in current and uid_of(current[key].document) != uid_of(summary.document)
        if response.type != "DELETED":
            if is_namesake:
                yield "DELETED", current[key]
            current[key] = summary
        elif is_namesake:
            continue
        else:
            current.pop(key, None)
        yield response.type, summary


def _watch_all(session: Session, topics: Sequence[Topic], deadline: Deadline) -> Generator[_Response, None, None]:
    """With more than one topic, each gets its own thread and connection."""
    if len(topics) == 1:
        yield from _watch(session, 0, topics[0], deadline)
        return
    queue: SimpleQueue[_Response | Exception] = SimpleQueue()

    def enqueue(own_session: Session, position: int, topic: Topic) -> None:
        try:
            with closing(own_session.client):
                for response in _watch(own_session, position, topic, deadline):
                    queue.put(response)
                    deadline.remaining_seconds()
        except Exception as error:  # noqa: BLE001 (the main thread raises it)
            if not topic.optional:
                queue.put(error)

    for position, topic in enumerate(topics):
        threading.Thread(target=enqueue, args=(session.for_thread(), position, topic), daemon=True).start()
    try:
        while True:
            item = queue.get()
            if isinstance(item, Exception):
                raise item
            yield item
    finally:
        deadline.cancel()


def _watch(session: Session, position: int, topic: Topic, deadline: Deadline) -> Generator[_Response, None, None]:
    def read(type_: str, body: Document) -> _Response:
        summaries = read_table(body, topic.kind.name)
        return _Response(position, type_, [summary.scoped(session.scope_message) for summary in summaries])

    path = paths.collection(topic.kind, topic.project or session.project)
    outage = Outage(session, deadline)
    while True:
        try:
            with outage.tolerated(), closing(table_client(session) if topic.tables else session.client) as client:
                listed = client.get(path, topic.query)
                if topic.must_be_current and client.out_of_date:
                    outage.await_writes(client.out_of_date)
                    continue
                outage.end()
                yield read("LISTED", listed)
                for type_, body in _stream(client, path, topic, _revision_of(listed), deadline):
                    yield read(type_, body)
        except ApiStatusError as error:
            if error.code != HTTPStatus.GONE:
                raise


def _stream(
    client: ApiClient, path: str, topic: Topic, revision: str, deadline: Deadline
) -> Generator[tuple[str, Document], None, None]:
    query = {**topic.query, "watch": "1", "resourceVersion": revision, "allowWatchBookmarks": "true"}
    while True:
        is_empty = True
        for line in client.stream(path, query, left=deadline.remaining_seconds):
            if topic.must_be_current and client.out_of_date:
                return
            event = json.loads(line)
            document = event.get("object") or {}
            if event.get("type") == "ERROR":
                code, reason = int(document.get("code") or 500), str(document.get("reason") or "")
                raise ApiStatusError(code, reason, str(document.get("message") or ""))
            query["resourceVersion"] = _revision_of(document) or query["resourceVersion"]
            if event.get("type") in ("ADDED", "MODIFIED", "DELETED"):
                is_empty = False
                yield event["type"], document
        if is_empty:
            time.sleep(RETRY_SECONDS)


def _revision_of(document: Document) -> str:
    return str((document.get("metadata") or {}).get("resourceVersion") or "")
