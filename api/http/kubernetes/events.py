"""Serves events in the core `v1` format, for `kubectl get events`, `kubectl events` and `kubectl describe`."""

from __future__ import annotations

import hashlib

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from rmctl.api.http import messages, queries
from rmctl.api.http.envelope import DEFAULT_PROJECT
from rmctl.api.http.problems import bad_request
from rmctl.api.http.resources import tables
from rmctl.api.http.resources.endpoints import RouteGroup, included_objects, unchanged
from rmctl.api.http.resources.records import RecordRoutes, RecordScope, event_document
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Threads
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_age
from rmctl.resources.instants import instant
from rmctl.resources.names import Ref
from rmctl.resources.registry import kind_named
from rmctl.resources.selectors import Selector, SelectorError, parse_fields
from rmctl.store import changes, events
from rmctl.store.db.transaction import Tx

INVOLVED = "involvedObject"
FIELDS = (
    *(
        f"{INVOLVED}.{name}"
        for name in ("kind", "namespace", "name", "uid", "apiVersion", "resourceVersion", "fieldPath")
    ),
    "reason",
    "type",
    "source",
    "reportingComponent",
    "metadata.name",
    "metadata.namespace",
)
MAX_EVENTS = 1000
"""Maximum events per list response. Older events are available at `/apis/rmctl/v1/events`."""
COLUMNS = ("Last Seen", "Type", "Reason", "Object", "Message")
COMPONENT = "rmctl"


class CoreEventRoutes(RouteGroup):
    """Lists and watches events, ordered by last-seen time."""

    def __init__(self, services: Services, threads: Threads, records: RecordRoutes) -> None:
        super().__init__(services, threads)
        self._records = records

    def routes(self) -> list[Route]:
        paths = ("/api/v1/events", "/api/v1/namespaces/{project}/events")
        return [Route(path, self.collection, methods=["GET"]) for path in paths]

    async def collection(self, request: Request) -> Response:
        query, project = request.query_params, request.path_params.get("project")
        try:
            fields = parse_fields(query.get("fieldSelector", ""), FIELDS)
        except SelectorError as error:
            raise bad_request(str(error)) from None
        limit = min(queries.number(query, "limit") or MAX_EVENTS, MAX_EVENTS)
        ref, caller = _selected_ref(fields, project), messages.caller(request)
        as_table = tables.accepts_table(request.headers.get("accept", ""))
        include = included_objects(request)

        def select(document: Document) -> Document | None:
            """Return the core event, or None if it does not match the project and field selector."""
            event = core_event(document)
            in_project = project in (None, event["metadata"]["namespace"])
            return event if in_project and fields.matches(_field_values(event)) else None

        if queries.flag(query, "watch"):
            shape = unchanged if not as_table else lambda event: _table([event], self._services.now(), include, {})
            position = queries.revision(query)
            if not position:
                position = await self._threads.read(changes.head)
            seconds = queries.number(query, "timeoutSeconds")
            lines = self._records.stream_events(
                [],
                position,
                RecordScope(caller, ref, project=project),
                float(seconds) if seconds else None,
                shape=lambda document: None if (event := select(document)) is None else shape(event),
            )
            return StreamingResponse(lines, media_type=messages.JSON)

        def read(tx: Tx) -> Response:
            stored = events.list_for(tx, ref, project=None if ref else project, limit=limit, within=caller.projects)
            selected = map(select, map(event_document, reversed(stored)))
            items, head = [event for event in selected if event is not None], changes.head(tx)
            metadata: Document = {"resourceVersion": str(head)}
            if as_table:
                return messages.json_response(_table(items, self._services.now(), include, metadata))
            return messages.json_response(
                {"kind": "EventList", "apiVersion": "v1", "metadata": metadata, "items": items}
            )

        return await self._threads.read(read)


def core_event(document: Document) -> Document:
    """Convert an rmctl event to a core event. Events for fleet-wide resources go in the `default` namespace."""
    namespace = document["project"] or DEFAULT_PROJECT
    parts = (document[part] for part in ("for", "project", "type", "severity", "message"))
    digest = hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]
    return {
        "kind": "Event",
        "apiVersion": "v1",
        "metadata": {
            "name": f"{document['name']}.{digest}",
            "namespace": namespace,
            "creationTimestamp": document["firstAt"],
            **document["metadata"],
        },
        INVOLVED: {
            "kind": document["kind"],
            "apiVersion": "rmctl/v1",
            "name": document["name"],
            **({"namespace": document["project"]} if document["project"] else {}),
            **({"uid": document["uid"]} if document.get("uid") else {}),
        },
        "reason": document["type"],
        "message": document["message"],
        "type": document["severity"],
        "count": document["count"],
        "firstTimestamp": document["firstAt"],
        "lastTimestamp": document["lastAt"],
        "source": {"component": COMPONENT},
        "reportingComponent": COMPONENT,
        "reportingInstance": "",
    }


def _selected_ref(fields: Selector, project: str | None) -> Ref | None:
    """Return the single resource that the selector identifies, if any, so that the lookup can use an index."""
    exact = {expression.key: str(expression.values[0]) for expression in fields.expressions if expression.exact}
    kind, name = kind_named(exact.get(f"{INVOLVED}.kind", "").lower()), exact.get(f"{INVOLVED}.name")
    if kind is None or name is None or (kind.namespaced and project is None):
        return None
    return Ref(kind.name, name, (project or "") if kind.namespaced else "")


def _field_values(event: Document) -> dict[str, str]:
    involved = {f"{INVOLVED}.{name}": value for name, value in {"namespace": "", **event[INVOLVED]}.items()}
    metadata = {f"metadata.{name}": event["metadata"][name] for name in ("name", "namespace")}
    return {
        "reason": event["reason"],
        "type": event["type"],
        "source": COMPONENT,
        "reportingComponent": COMPONENT,
        **metadata,
        **involved,
    }


def _table(items: list[Document], now: float, include: tables.Include, metadata: Document) -> Document:
    rows = [
        {
            "cells": [
                format_age(max(0.0, now - instant(event["lastTimestamp"]))),
                event["type"],
                event["reason"],
                f"{event[INVOLVED]['kind']}/{event[INVOLVED]['name']}",
                tables.cell(event["message"]),
            ],
            "object": tables.object_of(event, include),
        }
        for event in items
    ]
    return tables.table_from_rows(COLUMNS, rows, metadata)
