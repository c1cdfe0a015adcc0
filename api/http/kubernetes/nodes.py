"""Core `v1` nodes for `kubectl get nodes` and `kubectl cordon`, plus stubs for unsupported core kinds."""

from __future__ import annotations

from collections.abc import Callable

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from rmctl.api.http import envelope, messages, queries
from rmctl.api.http.access import audit
from rmctl.api.http.envelope import Submission
from rmctl.api.http.presentation import show
from rmctl.api.http.problems import Problem
from rmctl.api.http.resources import lists, patches, tables, watches, writes
from rmctl.api.http.resources.endpoints import RouteGroup, included_objects, read_watch, write_options
from rmctl.api.http.resources.tables import Include, object_of, table_from_rows
from rmctl.api.http.resources.writes import Patch
from rmctl.api.http.services import Services
from rmctl.api.http.summary import condition
from rmctl.api.http.threads import Hub, Threads
from rmctl.api.http.uncordoning import uncordon
from rmctl.api.http.write_rules.references import References
from rmctl.resources import merge
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_age
from rmctl.resources.instants import instant
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.registry import BY_NAME
from rmctl.resources.validation import FieldError, Invalid
from rmctl.resources.wire import API_VERSION
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

METADATA_FIELDS = ("labels", "annotations", "uid", "resourceVersion")
"""The metadata fields allowed in a core node patch: labels, annotations and preconditions."""
READ_ONLY = "only unschedulable, labels and annotations are writable on a core node; patch nodes.rmctl for other fields"
UNSUPPORTED_NODE_INFO = (
    "architecture",
    "containerRuntimeVersion",
    "kernelVersion",
    "kubeProxyVersion",
    "osImage",
    "systemUUID",
)
"""`nodeInfo` fields that rmctl does not collect, but that the client libraries require."""
NODES = ("/api/v1/nodes", "/api/v1/nodes/{name}")
SERVICES = ("/api/v1/services", "/api/v1/namespaces/{project}/services")
NAMESPACES = ("/api/v1/namespaces", "/api/v1/namespaces/{project}")


class UncordonRequired(Exception):
    """A patch uncordons a draining node, which requires more than a field update."""


class CoreNodeRoutes(RouteGroup):
    """Lists, returns and patches core nodes, and explains why other core kinds are not available."""

    def __init__(self, services: Services, threads: Threads, hub: Hub) -> None:
        super().__init__(services, threads)
        self._hub = hub

    def routes(self) -> list[Route]:
        return [
            Route("/api/v1/nodes", self.collection, methods=["GET"]),
            Route("/api/v1/nodes/{name}", self.node, methods=["GET", "PATCH"]),
            *(Route(path, self.reject_write, methods=["POST", "PUT", "DELETE"]) for path in NODES),
            *(Route(path, self.services, methods=["GET"]) for path in SERVICES),
            *(Route(path, self.namespaces, methods=["GET", "POST", "PUT", "PATCH", "DELETE"]) for path in NAMESPACES),
            Route("/api/v1/pods", self.pods),
            Route("/api/v1/namespaces/{project}/pods", self.pods),
            Route("/api/v1/namespaces/{project}/pods/{name}", self.pods),
        ]

    async def collection(self, request: Request) -> Response:
        listing = queries.listing(request.query_params, "core/nodes")
        if queries.flag(request.query_params, "watch"):
            return await self._watch(request, listing)
        revision = queries.revision(request.query_params)
        exact = request.query_params.get("resourceVersionMatch") == "Exact"

        def read(tx: Tx) -> Response:
            lists.check_revision(tx, revision, exact=exact)
            page = lists.page(tx, BY_NAME["node"], None, listing)
            metadata: Document = {"resourceVersion": str(page.revision)}
            if page.token:
                metadata["continue"] = page.token
            if tables.accepts_table(request.headers.get("accept", "")):
                return messages.json_response(self._table(request, page.documents, metadata))
            items = [core_node(item) for item in page.documents]
            return messages.json_response(
                {"kind": "NodeList", "apiVersion": "v1", "metadata": metadata, "items": items}
            )

        return await self._threads.read(read)

    async def node(self, request: Request) -> Response:
        ref = Ref("node", request.path_params["name"])
        if request.method == "GET":
            document = await self._threads.read(lambda tx: show(tx, resources.get(tx, ref)))
        else:
            document = await self._patch(request, ref)
        if tables.accepts_table(request.headers.get("accept", "")):
            return messages.json_response(self._table(request, [document], {}))
        return messages.json_response(core_node(document))

    async def reject_write(self, _request: Request) -> Response:
        hint = "kubectl delete nodes.rmctl NODE"  # repeated in the message: kubectl does not print hints
        message = f"core nodes can only be read, cordoned and labelled; to remove a node, run: {hint}"
        raise Problem(405, "MethodNotAllowed", message, hint=hint)

    async def services(self, request: Request) -> Response:
        """Return an empty list, which `kubectl cluster-info` needs."""
        if queries.flag(request.query_params, "watch"):
            raise Problem(405, "MethodNotAllowed", "services cannot be watched: rmctl has no services")
        if tables.accepts_table(request.headers.get("accept", "")):
            return messages.json_response(tables.table_from_rows(("Name",), (), {}))
        return messages.json_response({"kind": "ServiceList", "apiVersion": "v1", "metadata": {}, "items": []})

    async def namespaces(self, _request: Request) -> Response:
        message = "namespaces are projects, and cannot be listed, created or deleted; select one with -n PROJECT"
        raise Problem(405, "MethodNotAllowed", message)

    async def pods(self, _request: Request) -> Response:
        raise no_pods()

    async def _watch(self, request: Request, listing: queries.ListQuery) -> Response:
        now, include = self._services.now, included_objects(request)
        as_table = tables.accepts_table(request.headers.get("accept", ""))

        def to_table(document: Document) -> Document:
            rows = [document] if "spec" in document else []  # a bookmark has no row
            metadata = {"resourceVersion": document["metadata"]["resourceVersion"]}
            return table(rows, now=now(), include=include, metadata=metadata)

        watch = read_watch(request.query_params, BY_NAME["node"], None, listing, to_table if as_table else core_node)
        lines = await watches.stream(watch, self._threads, self._hub)
        return StreamingResponse(lines, media_type=messages.JSON)

    async def _patch(self, request: Request, ref: Ref) -> Document:
        options = write_options(request)
        media = messages.media_type(request)
        if media not in (patches.MERGE, patches.STRATEGIC, patches.JSON):
            raise queries.unsupported_media(media, (patches.MERGE, patches.STRATEGIC, patches.JSON))
        caller = messages.caller(request)
        patch = node_patch(patches.read_change(media, await messages.parse(await messages.body(request))))

        def patch_and_audit(tx: Tx) -> Document:
            try:
                written = writes.change(tx, ref, patch, options, References(tx))
            except UncordonRequired:
                uncordon(tx, ref.name, options, caller.name, abort_moves=False)
                return show(tx, resources.get(tx, ref))
            audit.record_write(
                tx, caller, written.resource, written.outcome, spec_changed=written.spec_changed, before=written.before
            )
            return show(tx, written.resource)

        return await self._threads.write(patch_and_audit, dry_run=options.dry_run)

    def _table(self, request: Request, documents: list[Document], metadata: Document) -> Document:
        return table(documents, now=self._services.now(), include=included_objects(request), metadata=metadata)


def core_node(document: Document) -> Document:
    """Convert a serialized rmctl node to a core node. Also accepts a watch bookmark, which has only metadata."""
    if "spec" not in document:
        return {"kind": "Node", "apiVersion": "v1", "metadata": document["metadata"]}
    status = document.get("status") or {}
    spec = document["spec"]
    ready = condition(document, "Ready")
    capacity = status.get("capacity") or {}
    return {
        "kind": "Node",
        "apiVersion": "v1",
        "metadata": document["metadata"],
        "spec": {"unschedulable": True} if spec.get("cordoned") or _is_drained(status) else {},
        "status": {
            "capacity": _quantities(capacity, "total"),
            "allocatable": _quantities(capacity, "cap"),
            "addresses": [{"type": "InternalIP", "address": status["address"]}] if status.get("address") else [],
            "nodeInfo": {
                **dict.fromkeys(UNSUPPORTED_NODE_INFO, ""),
                "machineID": status.get("machineId", ""),
                "bootID": status.get("bootId", ""),
                "kubeletVersion": status.get("agentVersion", ""),
                "operatingSystem": "linux",
            },
            "conditions": [
                {
                    "type": "Ready",
                    "status": ready.get("status", "Unknown"),
                    "reason": ready.get("reason", "Unknown"),
                    "message": ready.get("message", ""),
                    "lastTransitionTime": ready.get("lastTransitionTime"),
                    "lastHeartbeatTime": status.get("lastHeartbeat"),
                }
            ],
        },
    }


def _is_drained(status: Document) -> bool:
    return any(row.get("reason") == DRAINING for row in status.get("noSchedule") or ())


def no_pods() -> Problem:
    """Return the error for pod requests. An empty list would make `kubectl drain` succeed with jobs still running."""
    message = "rmctl has no pods; use rmctl drain NODE or kubectl describe nodes.rmctl NODE"
    return Problem(405, "MethodNotAllowed", message)


def node_patch(change: Callable[[Document], Document]) -> Patch:
    """Translate a `change` to a core node into the equivalent patch of the rmctl node."""

    def patch(_tx: Tx, live: AnyResource) -> tuple[Submission, Document]:
        drained = live.status.is_cordoned_by_drain
        before = _editable_core_node(live, {"unschedulable": True} if live.spec.cordoned or drained else {})
        after = change(before)
        core_spec = after.get("spec") or {}
        metadata = after.get("metadata")
        if not isinstance(core_spec, dict) or not isinstance(metadata, dict):
            raise Invalid([FieldError("metadata" if isinstance(core_spec, dict) else "spec", "expected an object")])
        if core_spec.get("unschedulable") not in (True, False, None):
            raise Invalid([FieldError("spec.unschedulable", "expected true or false")])
        if _read_only_fields(after) != _read_only_fields(before):
            raise Invalid([FieldError("spec", READ_ONLY)])
        if drained and not core_spec.get("unschedulable"):
            raise UncordonRequired
        spec = dict(live.document)
        if bool(core_spec.get("unschedulable")) != live.spec.cordoned:
            spec = {key: value for key, value in spec.items() if key not in ("cordoned", "cordonReason")}
            spec |= {"cordoned": True} if core_spec.get("unschedulable") else {}
        document = {**metadata, "name": live.name}
        submission = envelope.read(
            {"apiVersion": API_VERSION, "kind": "node", "metadata": document, "spec": spec},
            kind=BY_NAME["node"],
            name=live.name,
        )
        desired = merge.without_nulls(
            {"spec": spec, "labels": submission.labels, "annotations": submission.annotations}
        )
        return submission, desired

    return patch


def _editable_core_node(live: AnyResource, spec: Document) -> Document:
    metadata = {"name": live.name, "labels": dict(live.labels), "annotations": dict(live.annotations)}
    return {"kind": "Node", "apiVersion": "v1", "metadata": metadata, "spec": spec}


def table(documents: list[Document], *, now: float, include: Include, metadata: Document) -> Document:
    """Render serialized rmctl nodes as the core node table that kubectl prints."""
    rows = [_row(core_node(document), now, include) for document in documents]
    return table_from_rows(("Name", "Status", "Roles", "Age", "Version"), rows, metadata)


def _row(node: Document, now: float, include: Include) -> Document:
    metadata = node["metadata"]
    ready = {"True": "Ready", "False": "NotReady"}.get(node["status"]["conditions"][0]["status"], "Unknown")
    status = f"{ready},SchedulingDisabled" if node["spec"].get("unschedulable") else ready
    version = node["status"]["nodeInfo"]["kubeletVersion"] or "-"
    cells = [metadata["name"], status, "<none>", format_age(now - instant(metadata["creationTimestamp"])), version]
    return {"cells": cells, "object": object_of(node, include)}


def _quantities(capacity: Document, field_name: str) -> Document:
    amounts: Document = {}
    if "vcpu" in capacity:
        amounts["cpu"] = f"{round(capacity['vcpu'].get(field_name, 0) * 1000)}m"
    if "memory" in capacity:
        amounts["memory"] = f"{int(capacity['memory'].get(field_name, 0))}Mi"
    return amounts


def _read_only_fields(document: Document) -> Document:
    spec, metadata = document.get("spec") or {}, document["metadata"]
    return {
        **document,
        "spec": {key: value for key, value in spec.items() if key != "unschedulable"},
        "metadata": {key: value for key, value in metadata.items() if key not in METADATA_FIELDS},
    }
