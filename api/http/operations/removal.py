"""`POST …/PLURAL/NAME/removal`: force-deletes a resource, skipping finalizers, and reports possible leftovers."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.access.roles import action_paths
from rmctl.api.http.resources import writes
from rmctl.api.http.resources.endpoints import RouteGroup, requested_ref
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.hooks import hooks_of
from rmctl.api.http.write_rules.volumes import warn_of_lost_volumes
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.store import effects, nodes, resource_rows, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import removal
from rmctl.store.resource_rows import AnyResource


class RemovalRoutes(RouteGroup):
    """The route behind `rmctl delete --force`."""

    def routes(self) -> list[Route]:
        return [Route(path, self.remove, methods=["POST"]) for path in action_paths("removal")]

    async def remove(self, request: Request) -> Response:
        ref = requested_ref(request)
        body = await messages.unvalidated_document(request)
        reason = audit.read_reason(body)
        uid = body.get("uid")
        caller = messages.caller(request)
        result, warnings = await self._threads.write(lambda tx: _remove(tx, ref, uid, reason, caller))
        return messages.json_response(result, warnings=warnings)


def _remove(tx: Tx, ref: Ref, uid: object, reason: str, caller: Caller) -> tuple[Document, tuple[str, ...]]:
    """Remove the resource's descendants, then the resource itself. Return the response body and any warnings.

    Raises NotFound, a conflict if the uid does not match, or any problem that a regular deletion raises.
    """
    resource_rows.repair_rows(tx, ref)
    live = writes.get_live(tx, ref, uid)
    if not live.deleting or live.ref.kind == "node":  # a node that is being deleted may still have jobs
        hooks_of(ref.kind).validate_deletion(tx, live, True)
    warnings = (*warn_of_lost_volumes(tx, live), *writes.check_cascade(tx, live, caller))
    leftovers = _remove_tree(tx, live, reason, caller.name)
    return {"kind": "Removal", "apiVersion": "rmctl/v1", "for": str(ref), "uid": live.uid, "left": leftovers}, warnings


def _remove_tree(tx: Tx, resource: AnyResource, reason: str, by: str) -> list[Document]:
    leftovers: list[Document] = []
    for child in resources.children(tx, resource.uid):
        if not resources.outlives_owner(tx, child):
            leftovers += _remove_tree(tx, child, reason, by)
    return leftovers + _remove_one(tx, resource, reason, by)


def _remove_one(tx: Tx, resource: AnyResource, reason: str, by: str) -> list[Document]:
    """Remove one resource and release its capacity. Return the effects and processes that it may leave behind."""
    leftovers: list[Document] = [
        {"effect": effect.id, "kind": effect.kind, "target": effect.target, "state": effect.state}
        for effect in effects.abandon_all(tx, resource.uid, f"abandoned by {by}: {reason}")
    ]
    leftovers += [
        {"instance": instance.id, "node": instance.node, "pid": instance.pid}
        for instance in nodes.list_instances(tx, uid=resource.uid)
        if instance.alive
    ]
    for allocation in ledger.list_allocations(tx, uid=resource.uid):
        ledger.release(tx, allocation.id)
    audit.record(
        tx,
        resource.ref,
        resource.uid,
        "removed by force",
        by=by,
        reason=reason,
        finalizers=list(resource.finalizers),
        left=leftovers[:100],
    )
    current = resources.by_uid(tx, resource.uid)
    if current is not None:
        removal.remove(tx, current)
    return [{"of": str(resource.ref), **leftover} for leftover in leftovers]
