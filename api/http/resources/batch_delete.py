"""`POST /apis/rmctl/v1/batch/delete`: deletes a list of resources in one transaction."""

from __future__ import annotations

from typing import NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import envelope, messages
from rmctl.api.http.access import projects
from rmctl.api.http.notices import pause_warnings
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.resources import request_refs, writes
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup, write_options
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.volumes import lost_volumes, read_with_volumes
from rmctl.resources.canonical_json import Document
from rmctl.resources.deletion import MAX_DELETIONS_PER_REQUEST
from rmctl.resources.names import Ref
from rmctl.resources.validation import FieldError
from rmctl.resources.wire import API_VERSION
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

PRECONDITIONS = ("uid", "resourceVersion")
SKIPPED_CODES = (404, 409)
"""A resource that is missing, in use or outdated is skipped. Any other error rejects the whole request."""


class DeletionRequest(NamedTuple):
    ref: Ref
    uid: str | None
    resource_version: int | None
    with_volumes: frozenset[str]
    orphan: bool


class BatchDeleteRoutes(RouteGroup):
    """The route behind `rmctl delete` with more than one resource."""

    def routes(self) -> list[Route]:
        return [Route(f"{ROOT}/batch/delete", self.post, methods=["POST"])]

    async def post(self, request: Request) -> Response:
        resolve_kind = messages.kind_resolver(request.headers)
        body = await messages.unvalidated_document(request)
        entries, dry_run = request_refs.read(
            body, (*PRECONDITIONS, "withVolumes", "propagationPolicy"), MAX_DELETIONS_PER_REQUEST, resolve_kind
        )
        deletions = list(map(_read_preconditions, entries))
        caller = messages.caller(request)
        projects.check_refs(caller, (deletion.ref for deletion in deletions))

        def delete_all(tx: Tx) -> tuple[list[Document], tuple[str, ...]]:
            # Templates come last, since their users may be in the list too.
            order = sorted(range(len(deletions)), key=lambda index: deletions[index].ref.kind == "template")
            results = {index: _delete(tx, deletions[index], caller) for index in order}
            items = [results[index] for index in sorted(results)]
            return items, pause_warnings(tx) if any(item["outcome"] == "deleting" for item in items) else ()

        items, warnings = await self._threads.write(delete_all, dry_run=write_options(request).dry_run or dry_run)
        result = {"kind": "BatchResult", "apiVersion": API_VERSION, "items": items}
        return messages.json_response(result, warnings=warnings)


def _read_preconditions(entry: request_refs.RequestItem) -> DeletionRequest:
    uid, version = (entry.fields.get(key) for key in PRECONDITIONS)
    if uid is not None and not isinstance(uid, str):
        raise bad_request(f"{entry.path}.uid: expected a string, got {envelope.quoted(uid)}")
    errors: list[FieldError] = []
    number = envelope.resource_version(version, errors)
    if errors:
        raise bad_request(f"{entry.path}.resourceVersion: {errors[0].message}, got {envelope.quoted(version)}")
    with_volumes = read_with_volumes(entry.fields, f"{entry.path}.")
    policy = entry.fields.get("propagationPolicy")
    if policy not in (None, "Orphan"):
        raise bad_request(f'{entry.path}.propagationPolicy: expected "Orphan", got {envelope.quoted(policy)}')
    return DeletionRequest(entry.ref, uid and envelope.printable(uid), number, with_volumes, policy is not None)


def _delete(tx: Tx, deletion: DeletionRequest, caller: Caller) -> Document:
    """Delete one resource, and return its item in the response."""
    ref = deletion.ref
    item: Document = {"kind": ref.kind, "name": ref.name, **({"project": ref.project} if ref.project else {})}
    try:
        deleted = writes.delete(
            tx,
            ref,
            caller,
            uid=deletion.uid,
            resource_version=deletion.resource_version,
            with_volumes=deletion.with_volumes,
            orphan=deletion.orphan,
        )
    except Problem as problem:
        if problem.code not in SKIPPED_CODES:
            raise
        return item | {"outcome": "skipped", "error": problem.status()}
    item |= {"uid": deleted.before.uid, "outcome": "deleted" if deleted.after is None else "deleting"}
    # Released clients delete the volumes of the bundles in `descendants`, so it must not list a bundle that is kept.
    if descendants := [*deleted.cascade, *(each for each in deleted.survivors if each.ref.kind == "volume")]:
        item["descendants"] = list(map(_identify, descendants))
    if deleted.survivors:
        item["kept"] = list(map(_identify, deleted.survivors))
    if volumes := [volume for each in (deleted.before, *deleted.cascade) for volume in lost_volumes(tx, each)]:
        item["deletesVolumes"] = [volume.to_document() for volume in volumes]
    return item | {"warnings": list(deleted.warnings)} if deleted.warnings else item


def _identify(resource: AnyResource) -> Document:
    key = {} if resource.key == resource.name else {"key": resource.key}
    return {"kind": resource.ref.kind, "name": resource.name, **key}
