"""`POST /nodes/interrupt`: records that the given nodes' machines are about to be reclaimed."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.notices import pause_warnings
from rmctl.api.http.operations.drains import check_nodes, read_nodes
from rmctl.api.http.presentation import show
from rmctl.api.http.problems import bad_request
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.api.http.sandboxes import copy_fleet, preview_drain
from rmctl.controllers.fleet import interruptions
from rmctl.controllers.kinds.interruption import DRAIN_MARGIN_SECONDS, drain_end
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.interruption import InterruptionSpec
from rmctl.resources.model import updated
from rmctl.resources.validation import FieldError, Invalid, parse
from rmctl.store.db.transaction import Tx

OPTIONS = ("kind", "deadline", "reason", "strategies", "lapseAfterSeconds")
"""The interruption spec fields that a request can set."""
EVICTED_NOW = f"the deadline is within {DRAIN_MARGIN_SECONDS:g}s, so jobs are evicted now instead of being moved"
MAX_DEADLINE_SECONDS = 366 * 86_400


class InterruptionRoutes(RouteGroup):
    """The route behind `rmctl interrupt`."""

    def routes(self) -> list[Route]:
        return [Route(f"{ROOT}/nodes/interrupt", self.interrupt, methods=["POST"])]

    async def interrupt(self, request: Request) -> Response:
        """Cordon the nodes immediately and move their jobs, as if the provider had announced an interruption."""
        nodes, remaining_seconds, document, spec = await messages.document(request, _read_interruption)
        by = messages.caller(request).name

        def interrupt(tx: Tx) -> tuple[Document, tuple[str, ...]]:
            if spec.deadline is not None and spec.deadline <= tx.now:
                raise Invalid([FieldError("deadline", f"{rfc3339(spec.deadline)} is in the past")])
            deadline = {} if remaining_seconds is None else {"deadline": rfc3339(tx.now + remaining_seconds)}
            items = [_interrupt(tx, node, {**document, **deadline}, by) for node in nodes]
            return {"kind": "InterruptionRequest", "apiVersion": "rmctl/v1", "items": items}, pause_warnings(tx)

        def preview(tx: Tx) -> list[str]:
            """Return outage warnings. A rebalance recommendation may never drain the node, so it is not previewed."""
            if spec.kind != "spot-interruption":
                return []
            fleet = copy_fleet(tx, self._services)
            check_nodes(tx, nodes)
            deadline = spec.deadline if remaining_seconds is None else tx.now + remaining_seconds
            timeout_ms = max(round((drain_end(updated(spec, deadline=deadline), tx.now) - tx.now) * 1000), 0)
            drain = DrainSpec(
                node=nodes[0], force=True, reason=spec.kind, strategies=spec.strategies, timeout_ms=timeout_ms
            )
            previewed = preview_drain(tx, fleet, nodes, drain)
            return [*([EVICTED_NOW] if previewed["jobs"] and not timeout_ms else []), *previewed["warnings"]]

        outages = await self._threads.read(preview)
        result, warnings = await self._threads.write(interrupt)
        return messages.json_response(result, 202, warnings=(*warnings, *outages))


def _read_interruption(body: Document) -> tuple[list[str], float | None, Document, InterruptionSpec]:
    """Return the nodes, the seconds that remain, the options that they share, and the first node's interruption."""
    nodes = read_nodes(body, ("nodes", "deadlineSeconds", *OPTIONS))
    remaining_seconds = _read_deadline_seconds(body)
    document = {key: body[key] for key in OPTIONS if body.get(key) is not None}
    spec = parse(InterruptionSpec, {**document, "node": nodes[0]}, path="", by_name=False)
    return nodes, remaining_seconds, document, spec


def _read_deadline_seconds(body: Document) -> float | None:
    """Read the relative deadline, which is immune to client clock skew. Raises a 400 problem if it is invalid."""
    seconds = body.get("deadlineSeconds")
    if seconds is None:
        return None
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds <= MAX_DEADLINE_SECONDS:
        raise bad_request(f"deadlineSeconds: expected a number greater than 0 and at most {MAX_DEADLINE_SECONDS}")
    if body.get("deadline") is not None:
        raise bad_request("deadline and deadlineSeconds are mutually exclusive")
    return float(seconds)


def _interrupt(tx: Tx, node: str, document: Document, by: str) -> Document:
    check_nodes(tx, [node])
    noticed = {"noticedAt": rfc3339(tx.now), "source": "person"}
    stored, outcome = interruptions.record(tx, node, {**document, **noticed})
    if outcome != "unchanged":
        audit.record(tx, stored.ref, stored.uid, "interrupted the node", by=by, reason=stored.spec.reason)
    return {"node": node, "outcome": outcome, "interruption": show(tx, stored)}
