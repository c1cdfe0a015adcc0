"""Serves the incidents that lead `get resources --problems`, and adds a resource's root cause to its `why` report."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access.roles import ROOT
from rmctl.api.http.presenters.report import Report
from rmctl.api.http.resources.endpoints import RouteGroup
from rmctl.controllers.fleet.incident_text import describe
from rmctl.controllers.fleet.status_index import StatusSnapshot
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command
from rmctl.resources.status.incidents import Incident, State
from rmctl.store.db.transaction import Tx


class IncidentRoutes(RouteGroup):
    def routes(self) -> list[Route]:
        return [Route(f"{ROOT}/server/incidents", self.incidents, methods=["GET"])]

    async def incidents(self, request: Request) -> Response:
        def read(tx: Tx) -> list[Document]:
            statuses = self._services.status_index.read(tx).within(messages.caller(request).projects)
            return [_document(incident, statuses, tx.now) for incident in statuses.incidents(tx.now)]

        items = await self._threads.read(read)
        return messages.json_response({"kind": "IncidentList", "apiVersion": "rmctl/v1", "items": items})


def _document(incident: Incident, statuses: StatusSnapshot, now: float) -> Document:
    return {
        "sentence": describe(incident, now),
        "next": command("why", explained_by(incident, incident.roots[0], statuses).ref),
        "roots": [_member(root) for root in incident.roots],
        "effects": [_member(effect) for effect in incident.effects],
    }


def _member(state: State) -> Document:
    return {**state.ref._asdict(), "reason": state.health.reason}


def explained_by(incident: Incident, root: State, statuses: StatusSnapshot) -> State:
    """Return the root or, if it has no status that the reader may see, the effect that is closest to it."""
    if root.uid in statuses.unsettled:
        return root
    effects = (effect for effect in incident.effects if incident.root_of[effect.ref].ref == root.ref)
    return min(effects, key=lambda effect: effect.cause is None or effect.cause.ref != root.ref)


def with_root_cause(report: Report, statuses: StatusSnapshot, now: float, *, shows_age: bool = True) -> Report:
    """Lead with the resource's root cause and its effects, unless all of them are in the resource's own bundle."""
    incident = next((each for each in statuses.incidents(now) if report.ref in each.root_of), None)
    if incident is None:
        return report
    root = incident.root_of[report.ref]
    incident = incident.only(root)
    families = {state.owner or state.uid for state in (root, *incident.effects)}
    if len(families) == 1:
        return report
    lead = describe(incident, now if shows_age else None)
    explained = explained_by(incident, root, statuses).ref
    if explained == report.ref:
        return report._replace(lead=lead)
    return report._replace(lead=lead, steps=tuple(dict.fromkeys((command("why", explained), *report.steps))))
