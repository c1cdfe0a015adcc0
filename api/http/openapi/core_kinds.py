"""The OpenAPI v3 document for the core kinds, used by `kubectl explain node`."""

from __future__ import annotations

import functools

from rmctl.api.http.openapi.schemas import META, metadata, path_item
from rmctl.resources.canonical_json import Document

PREFIX = "io.k8s.api.core.v1."
STRING: Document = {"type": "string"}
NODE = {
    "spec": {
        "type": "object",
        "properties": {"unschedulable": {"type": "boolean", "description": "Whether the node is cordoned. Writable."}},
    },
    "status": {"type": "object", "description": "Capacity, addresses and the Ready condition."},
}
EVENT = {
    "involvedObject": {"type": "object", "description": "The resource involved: kind, namespace, name and uid."},
    "reason": {**STRING, "description": "The event type in PascalCase, as shown by rmctl events."},
    "message": STRING,
    "type": {**STRING, "enum": ["Normal", "Warning"]},
    "count": {"type": "integer"},
    "firstTimestamp": {**STRING, "format": "date-time"},
    "lastTimestamp": {**STRING, "format": "date-time"},
}
KINDS: tuple[tuple[str, str, str, Document, bool], ...] = (
    ("nodes", "Node", "The node fields that kubectl cordon needs; see nodes.rmctl for the rest.", NODE, False),
    ("events", "Event", "An event recorded for a resource.", EVENT, True),
    ("services", "Service", "The service list is always empty.", {}, True),
)


@functools.cache
def document() -> Document:
    """Return the document served at `/openapi/v3/api/v1`."""
    schemas: Document = {META: metadata()}
    paths: Document = {}
    for plural, kind, description, properties, namespaced in KINDS:
        gvk = {"group": "", "version": "v1", "kind": kind}
        schemas[PREFIX + kind] = {
            "type": "object",
            "description": description,
            "properties": {
                "apiVersion": STRING,
                "kind": STRING,
                "metadata": {"allOf": [{"$ref": f"#/components/schemas/{META}"}]},
                **properties,
            },
            "x-kubernetes-group-version-kind": [gvk],
        }
        content = {"application/json": {"schema": {"$ref": f"#/components/schemas/{PREFIX}{kind}"}}}
        path = f"/api/v1/{'namespaces/{namespace}/' if namespaced else ''}{plural}"
        operation = {
            "operationId": f"listCore{kind}",
            "x-kubernetes-action": "list",
            "x-kubernetes-group-version-kind": gvk,
            "responses": {"200": {"description": "OK", "content": content}},
        }
        paths[path] = path_item(path, {"get": operation})
    info = {"title": "rmctl", "version": "v1"}
    return {"openapi": "3.0.0", "info": info, "paths": paths, "components": {"schemas": schemas}}
