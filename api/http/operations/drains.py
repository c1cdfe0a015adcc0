"""`POST /nodes/drain` moves jobs off nodes; `POST /nodes/uncordon` makes nodes schedulable again."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages, queries, uncordoning
from rmctl.api.http.access import audit
from rmctl.api.http.envelope import printable
from rmctl.api.http.notices import pause_warnings
from rmctl.api.http.presentation import show
from rmctl.api.http.problems import bad_request, conflict, not_found
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup, write_options
from rmctl.api.http.sandboxes import copy_fleet, preview_drain
from rmctl.controllers.fleet import drains
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command, quoted
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain, DrainSpec
from rmctl.resources.names import Ref
from rmctl.resources.validation import parse
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

OPTIONS = ("timeoutMs", "force", "reason", "strategy", "strategies", "whenEmpty", "moveVolumes", "startAt", "endAt")
"""The drain spec fields that a request can set."""


class DrainRoutes(RouteGroup):
    """The routes behind `rmctl drain`, `rmctl evict` and `rmctl uncordon`."""

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/nodes/drain", self.drain, methods=["POST"]),
            Route(f"{ROOT}/nodes/uncordon", self.uncordon, methods=["POST"]),
        ]

    async def drain(self, request: Request) -> Response:
        """Cordon all the nodes atomically and create their drains. A dry run predicts the outcome for each job."""
        nodes, document, spec = await messages.document(request, _read_drain)
        by, dry_run = messages.caller(request).name, write_options(request).dry_run

        def preview(tx: Tx) -> Document:
            fleet = copy_fleet(tx, self._services)
            check_nodes(tx, nodes)
            _check_times(tx, nodes, spec)
            warnings_only = queries.flag(request.query_params, "warningsOnly")
            replaced = list(_warn_of_replaced(tx, nodes))
            outcome = preview_drain(tx, fleet, nodes, spec, warnings_only=warnings_only)
            outcome["warnings"] += replaced
            return {"kind": "DrainPreview", "apiVersion": "rmctl/v1", **outcome}

        def drain(tx: Tx) -> tuple[Document, tuple[str, ...]]:
            check_nodes(tx, nodes)
            _check_times(tx, nodes, spec)
            items = [_drain(tx, node, document, by) for node in nodes]
            return {"kind": "DrainRequest", "apiVersion": "rmctl/v1", "items": items}, pause_warnings(tx)

        if dry_run:
            is_brief = queries.flag(request.query_params, "brief")
            previewed = await (self._threads.read(preview) if is_brief else self._threads.write(preview, dry_run=True))
            return messages.json_response(previewed, warnings=previewed["warnings"])
        result, warnings = await self._threads.write(drain)
        return messages.json_response(result, 202, warnings=warnings)

    async def uncordon(self, request: Request) -> Response:
        """Make nodes schedulable, and report what happens to the jobs that a drain was moving."""
        body = await messages.unvalidated_document(request)
        nodes = read_nodes(body, ("nodes", "abortMoves"))
        abort_moves = body.get("abortMoves", False)
        if not isinstance(abort_moves, bool):
            raise bad_request("abortMoves: expected true or false")
        options, by = write_options(request), messages.caller(request).name

        def uncordon(tx: Tx) -> Document:
            check_nodes(tx, nodes)
            items = [uncordoning.uncordon(tx, node, options, by, abort_moves=abort_moves) for node in nodes]
            return {"kind": "Uncordoned", "apiVersion": "rmctl/v1", "items": items}

        return messages.json_response(await self._threads.write(uncordon, dry_run=options.dry_run))


def _read_drain(body: Any) -> tuple[list[str], Document, DrainSpec]:
    """Return the nodes, the options that their drains share, and the first node's drain."""
    nodes = read_nodes(body, ("nodes", *OPTIONS))
    document = {key: body[key] for key in OPTIONS if body.get(key) is not None}
    return nodes, document, parse(DrainSpec, {**document, "node": nodes[0]}, path="", by_name=False)


def read_nodes(body: Any, allowed_fields: tuple[str, ...]) -> list[str]:
    """Return the node names in a request body. Raises a 400 problem if the body is invalid."""
    if not isinstance(body, dict):
        raise bad_request("expected an object with a nodes field")
    unknown = min(body.keys() - set(allowed_fields), default=None)
    if unknown is not None:
        raise bad_request(f'unknown field "{printable(unknown)}": expected {", ".join(allowed_fields)}')
    nodes = body.get("nodes")
    if not isinstance(nodes, list) or not nodes or not all(isinstance(name, str) and name for name in nodes):
        raise bad_request("nodes: expected a non-empty list of node names")
    return list(dict.fromkeys(nodes))


def check_nodes(tx: Tx, nodes: list[str]) -> None:
    for node in nodes:
        if not resources.contains(tx, Ref("node", node)):
            raise not_found(Ref("node", printable(node)))


def _check_times(tx: Tx, nodes: list[str], spec: DrainSpec) -> None:
    if spec.end_at is not None and spec.end_at <= tx.now:
        raise bad_request(f"endAt: {rfc3339(spec.end_at)} has passed; give a later time, or omit it")
    if spec.start_at is None:
        if spec.end_at is not None:
            _check_not_scheduled(tx, nodes)
        return
    if spec.start_at <= tx.now:
        raise bad_request(f"startAt: {rfc3339(spec.start_at)} has passed; omit it to drain now")
    for node in nodes:
        if (drain := resources.by_name(tx, Drain, node)) is not None and drain.is_active:
            raise conflict(drain.ref, "is in progress, so it cannot be scheduled", hint=command("uncordon", node))


def _check_not_scheduled(tx: Tx, nodes: list[str]) -> None:
    """Someone who gives only an end most likely wants to extend the maintenance, and not to begin it early."""
    for node in nodes:
        if (drain := resources.by_name(tx, Drain, node)) is not None and drain.scheduled_at is not None:
            start = rfc3339(drain.scheduled_at)
            hint = f"to change its end, also pass --at {start}; to drain now, first run {quoted('uncordon', node)}"
            raise conflict(drain.ref, f"is scheduled for {start}, but this drain would begin now", hint=hint)


def _warn_of_replaced(tx: Tx, nodes: list[str]) -> Iterator[str]:
    for node in nodes:
        if (drain := resources.by_name(tx, Drain, node)) is not None and drain.scheduled_at is not None:
            yield f"this replaces the drain of {node} at {rfc3339(drain.scheduled_at)}, which will not take place"


def _drain(tx: Tx, node: str, document: Document, by: str) -> Document:
    drain, outcome = drains.request(tx, node, document)
    if outcome != "unchanged":
        verb = "started the drain" if outcome == "created" else "escalated the drain"
        if drain.scheduled_at is not None:
            verb = f"scheduled the drain for {rfc3339(drain.scheduled_at)}"
        audit.record(tx, drain.ref, drain.uid, verb, by=by, reason=drain.spec.reason)
    return {"node": node, "outcome": outcome, "drain": show(tx, drain)}
