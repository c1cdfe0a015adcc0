"""`/server/hold` and `/server/resume` pause and resume all effects; `/audit` checks the stored state."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.controllers.fleet import restart_audit
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.store import pauses
from rmctl.store.capacity import capacity_audit
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import integrity, memory_audit


class HoldRoutes(RouteGroup):
    """The routes behind `rmctl pause server`, `rmctl resume server` and `rmctl audit`."""

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/server/hold", self.show_hold, methods=["GET"]),
            Route(f"{ROOT}/server/hold", self.hold, methods=["POST"]),
            Route(f"{ROOT}/server/resume", self.resume, methods=["POST"]),
            Route(f"{ROOT}/audit/capacity", self.audit_capacity, methods=["GET"]),
            Route(f"{ROOT}/audit/records", self.audit_records, methods=["GET"]),
        ]

    async def show_hold(self, _request: Request) -> Response:
        return messages.json_response(await self._threads.read(lambda tx: hold_document(pauses.find_hold(tx))))

    async def hold(self, request: Request) -> Response:
        """Stop starting new effects. Effects already in progress run to completion."""
        reason = audit.read_reason(await _read_body(request), required=False)
        by = messages.caller(request).name

        def hold(tx: Tx) -> Document:
            audit.record_server_action(tx, "paused all effects", by=by, reason=reason)
            return hold_document(pauses.hold_effects(tx, reason, by))

        return messages.json_response(await self._threads.write(hold))

    async def resume(self, request: Request) -> Response:
        """Adopt cloud instances, repair the capacity ledger, then resume effects.

        The response lists anything that could not be repaired and, after a restore, the jobs that will now start.
        """
        await messages.body(request)
        by = messages.caller(request).name
        settled = await asyncio.to_thread(self._services.settle_machines)

        def resume(tx: Tx) -> tuple[bool, Document]:
            repaired = capacity_audit.repair(tx)
            report = self._capacity_audit(tx, settled)  # before resuming: some findings exist only while paused
            resumed = pauses.resume_effects(tx)
            if resumed:
                audit.record_server_action(tx, "resumed all effects", by=by, repaired=repaired)
            return resumed, {**hold_document(None), "lifted": resumed, "repaired": repaired, **report}

        resumed, response = await self._threads.write(resume)
        if resumed:
            self._services.resumed()
        return messages.json_response(response)

    async def audit_capacity(self, _request: Request) -> Response:
        compared = await asyncio.to_thread(self._services.compare_machines)
        return messages.json_response(await self._threads.read(lambda tx: self._capacity_audit(tx, compared)))

    async def audit_records(self, _request: Request) -> Response:
        """Read every stored record in a single snapshot, and report corrupt or inconsistent records.

        If the database is clean, also compare it with the server's in-memory state.
        """
        report = await self._threads.read(_record_audit)
        if not report["findings"]:
            mismatches = await asyncio.to_thread(memory_audit.verify, self._services.store.writer)
            report["findings"] = [finding.document() for finding in mismatches]
        return messages.json_response(report)

    def _capacity_audit(self, tx: Tx, machines: Sequence[capacity_audit.CapacityFinding]) -> Document:
        strays = self._services.strays()
        findings = (*capacity_audit.audit(tx, strays), *restart_audit.audit(tx, strays), *machines)
        return {
            "kind": "CapacityAudit",
            "apiVersion": "rmctl/v1",
            "findings": [finding.document() for finding in findings],
        }


def _record_audit(tx: Tx) -> Document:
    findings = [finding.document() for finding in integrity.verify(tx)]
    return {"kind": "RecordAudit", "apiVersion": "rmctl/v1", "read": integrity.counts(tx), "findings": findings}


async def _read_body(request: Request) -> Document:
    data = await messages.body(request)
    document = await messages.parse(data) if data.strip() else {}
    return document if isinstance(document, dict) else {}


def hold_document(hold: pauses.EffectsHold | None) -> Document:
    document: Document = {"kind": "Hold", "apiVersion": "rmctl/v1", "held": hold is not None}
    if hold is not None:
        document |= {"reason": hold.reason, "by": hold.by, "since": rfc3339(float(int(hold.since)))}
    return document
