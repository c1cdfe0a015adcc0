"""Routes for events, effects and the work queue."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from rmctl.api.http import messages, queries
from rmctl.api.http.access.audit import SERVER
from rmctl.api.http.envelope import DEFAULT_PROJECT, printable
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.resources.endpoints import ROOT
from rmctl.api.http.resources.watches import CHANGE_BATCH_SIZE, POLL_SECONDS, check_log, json_line
from rmctl.api.http.services import Caller
from rmctl.api.http.threads import Hub, Threads, changed_within
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref, from_display_name
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.workflow_run import RunRecord
from rmctl.resources.registry import kind_named
from rmctl.store import changes, effects, events, queue, resources, workflow_runs
from rmctl.store.db.transaction import Tx
from rmctl.store.events import EventRecord

MAX_EVENTS = 10_000
FAILURE_EVENTS = ("ReconcileFailed", "ReconcileConflict")


@dataclass(frozen=True)
class RecordScope:
    """Selects records by resource or by project. A project's scope also includes the cluster-scoped kinds.

    If neither is set, all records are selected. Records that the caller cannot see are always excluded.
    """

    caller: Caller
    ref: Ref | None = None
    uid: str | None = None
    project: str | None = None

    def includes(self, ref: Ref) -> bool:
        selected = self.ref in (None, ref) and (self.project is None or ref.project in (self.project, ""))
        return selected and self.caller.can_access(ref.project)


class RecordRoutes:
    """Read-only routes for the records written by controllers, workers and agents."""

    def __init__(self, threads: Threads, hub: Hub) -> None:
        self._threads = threads
        self._hub = hub

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/events", self.events, methods=["GET"]),
            Route(f"{ROOT}/effects", self.effects, methods=["GET"]),
            Route(f"{ROOT}/queue", self.queue, methods=["GET"]),
        ]

    async def events(self, request: Request) -> Response:
        """List events, newest first. For a watch request, list them oldest first and then stream new ones."""
        query = request.query_params
        ref = _read_ref(query.get("for", ""), query.get("project", ""))
        limit = queries.number(query, "limit")
        limit = 100 if limit is None else limit
        if not 1 <= limit <= MAX_EVENTS:
            raise bad_request(f"limit: expected a number from 1 to {MAX_EVENTS}, got {limit}")
        uid = query.get("uid") or None
        project = query.get("project") or None if ref is None else None
        after, caller = queries.revision(query), messages.caller(request)

        def read(tx: Tx) -> tuple[list[Document], int]:
            records = events.list_for(tx, ref, uid=uid, project=project, limit=limit, within=caller.projects)
            keys = resources.keys_of(tx, (event.ref for event in records))
            return [event_document(event, keys.get(event.ref)) for event in records], changes.head(tx)

        if queries.flag(query, "watch"):
            first, head = ([], after) if after else await self._threads.read(read)
            timeout = queries.number(query, "timeoutSeconds")
            lines = self.stream_events(
                first[::-1], head, RecordScope(caller, ref, uid, project), float(timeout) if timeout else None
            )
            return StreamingResponse(lines, media_type="application/json;stream=watch")
        items, head = await self._threads.read(read)
        return messages.json_response(_list("EventList", items, head))

    async def effects(self, request: Request) -> Response:
        """List effects, newest first. If the query has a `uid`, list only that resource's effects, oldest first."""
        uid = request.query_params.get("uid")
        scope = RecordScope(messages.caller(request), project=request.query_params.get("project") or None)

        def read(tx: Tx) -> tuple[list[Document], int]:
            stored = effects.list_of(tx, uid) if uid else effects.list_all(tx)
            visible = [effect for effect in stored if scope.includes(effect.owner)]
            keys = resources.keys_of(tx, (effect.owner for effect in visible))
            return [effect_document(effect, keys.get(effect.owner)) for effect in visible], changes.head(tx)

        items, head = await self._threads.read(read)
        return messages.json_response(_list("EffectList", items, head))

    async def queue(self, request: Request) -> Response:
        """List the work queue, ordered by due time."""
        scope = RecordScope(messages.caller(request), project=request.query_params.get("project") or None)

        def read(tx: Tx) -> tuple[list[Document], int]:
            rows = {Ref(row.kind, row.name, row.project): row._mapping for row in queue.list_all(tx)}
            keys = resources.keys_of(tx, rows)
            items = [
                add_key(_queue_document(tx, ref, row), keys.get(ref))
                for ref, row in rows.items()
                if scope.includes(ref)
            ]
            return items, changes.head(tx)

        items, head = await self._threads.read(read)
        return messages.json_response(_list("QueueList", items, head))

    async def stream_events(
        self,
        first: list[Document],
        position: int,
        scope: RecordScope,
        seconds: float | None,
        *,
        shape: Callable[[Document], Document | None] = lambda document: document,
    ) -> AsyncIterator[bytes]:
        """Stream the events in `first`, then those after `position`. `shape` can return None to skip a new event."""
        loop = asyncio.get_running_loop()
        deadline = None if seconds is None else loop.time() + seconds

        def read(tx: Tx) -> tuple[tuple[changes.ResourceChange, ...], dict[Ref, str], int]:
            check_log(tx, position)
            project = scope.ref.project if scope.ref else None
            batch = changes.since(tx, position, kind="event", project=project, limit=CHANGE_BATCH_SIZE)
            keys = resources.keys_of(tx, map(_subject, batch))
            return batch, keys, batch[-1].revision if len(batch) == CHANGE_BATCH_SIZE else changes.head(tx)

        with self._hub.stream() as changed:
            for document in first:
                yield json_line("ADDED", document)
            while not self._hub.closed and (deadline is None or loop.time() < deadline):
                changed.clear()
                try:
                    batch, keys, position = await self._threads.read(read)
                except Problem as problem:
                    yield json_line("ERROR", problem.status())
                    return
                for change in batch:
                    subject = _subject(change)
                    if scope.includes(subject) and scope.uid in (None, change.uid):
                        event = {
                            "project": change.ref.project,
                            "uid": change.uid,
                            **change.document,
                            "metadata": {"resourceVersion": str(change.revision)},
                        }
                        shaped = shape(add_key(event, keys.get(subject)))
                        if shaped is not None:
                            yield json_line(change.type, shaped)
                if not batch:
                    wait = POLL_SECONDS if deadline is None else min(POLL_SECONDS, max(0.0, deadline - loop.time()))
                    await changed_within(changed, wait)


def _subject(change: changes.ResourceChange) -> Ref:
    """Return the resource that an event refers to."""
    return Ref(change.document["kind"], change.document["name"], change.ref.project)


def add_key(document: Document, key: str | None) -> Document:
    """Add a custom resource's key, which is its user-facing name."""
    if key is None:
        return document
    subject = {"for": f"{document['kind']}/{key}"} if "for" in document else {}
    return {**document, **subject, "resourceKey": key}


def event_document(event: EventRecord, key: str | None = None) -> Document:
    document: Document = {
        "id": event.id,
        "type": event.type,
        "severity": event.severity,
        "message": event.message,
        "kind": event.ref.kind,
        "name": event.ref.name,
        "project": event.ref.project,
        "uid": event.uid,
        "for": str(event.ref),
        "payload": event.payload,
        "count": event.count,
        "firstAt": rfc3339(event.first_at),
        "lastAt": rfc3339(event.last_at),
        "metadata": {"resourceVersion": str(event.revision)},
    }
    return add_key(document, key)


def effect_document(effect: EffectRecord, key: str | None = None) -> Document:
    """Serialize an effect, omitting its request, which is derived from the owner's spec."""
    times = {
        "createdAt": effect.created_at,
        "startedAt": effect.started_at,
        "completedAt": effect.completed_at,
        "availableAt": None if effect.final else effect.available_at,
    }
    document: Document = {
        "id": effect.id,
        "uid": effect.uid,
        "key": effect.key,
        "owner": owner_document(effect.owner, key),
        "kind": effect.kind,
        "provider": effect.provider,
        "target": effect.target,
        "generation": effect.generation,
        "fingerprint": effect.fingerprint,
        "state": effect.state,
        "attempts": effect.attempts,
        "externalRef": effect.external_ref,
        "error": effect.error,
        "code": effect.code,
        **{name: None if at is None else rfc3339(at) for name, at in times.items()},
    }
    return {key: value for key, value in document.items() if value is not None}


def get_run(tx: Tx, run_id: str, caller: Caller) -> RunRecord:
    """Return a workflow run. Raises a 404 problem if it does not exist or the caller cannot see its project."""
    run = workflow_runs.by_id(tx, run_id)
    if run is None or not caller.can_access(run.owner.project):
        raise Problem(404, "NotFound", f'run "{printable(run_id)}" not found')
    return run


def owner_document(owner: Ref, key: str | None) -> Document:
    return add_key({"kind": owner.kind, "name": owner.name, "project": owner.project}, key)


def _queue_document(tx: Tx, ref: Ref, row: object) -> Document:
    entry = dict(row)  # type: ignore[call-overload]
    claimed = entry["expires_at"] is not None and entry["expires_at"] > tx.now
    document: Document = {
        "kind": entry["kind"],
        "name": entry["name"],
        "project": entry["project"],
        "dueAt": rfc3339(entry["available_at"]),
        "enqueuedAt": rfc3339(entry["enqueued_at"]),
        "wakes": entry["wakes"],
        "attempts": entry["errors"],
        "conflicts": entry["conflicts"],
        "claimed": claimed,
    }
    if entry["errors"] and (failure := events.find_latest(tx, ref, FAILURE_EVENTS)):
        document["lastError"] = failure.message
    return {**document, "leaseEndsAt": rfc3339(entry["expires_at"])} if claimed else document


def _read_ref(text: str, project: str) -> Ref | None:
    """Parse `KIND/NAME`, accepting a job's display name or wire name. Raises a 400 problem."""
    if not text:
        return None
    if text == str(SERVER) and not project:
        return SERVER
    kind_name, slash, name = text.partition("/")
    kind = kind_named(kind_name)
    if kind is None or not slash or not name:
        raise bad_request(f'for: expected KIND/NAME, got "{printable(text)}"')
    name = from_display_name(kind.name, name)
    return Ref(kind.name, name, (project or DEFAULT_PROJECT) if kind.namespaced else "")


def _list(kind: str, items: list[Document], revision: int) -> Document:
    return {"kind": kind, "apiVersion": "rmctl/v1", "metadata": {"resourceVersion": str(revision)}, "items": items}
