"""The OpenAPI v2 document in protobuf, which kubectl before 1.24 needs for `explain` and dry runs."""

from __future__ import annotations

import functools
import json

from rmctl.api.http.openapi import v3
from rmctl.resources.canonical_json import Document
from rmctl.resources.kind import Kind, KindSchema
from rmctl.resources.registry import all_kinds

MEDIA = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf"
KIND = "x-kubernetes-group-version-kind"


def document(shapes: tuple[KindSchema, ...] = ()) -> bytes:
    """Return the document served at `/openapi/v2`."""
    return _document(all_kinds(), shapes)


@functools.lru_cache(4)
def _document(_kinds: tuple[Kind, ...], shapes: tuple[KindSchema, ...]) -> bytes:
    from rmctl.api.proto import openapi_v2_pb2  # noqa: PLC0415 (only old versions of kubectl need it)

    openapi = v3.document(shapes)
    paths = [_path(name, item["patch"]) for name, item in openapi["paths"].items() if "patch" in item]
    fields: Document = {
        "swagger": "2.0",
        "info": {"title": "rmctl", "version": "v1"},
        "paths": {"paths": paths},
        "definitions": _schemas(openapi["components"]["schemas"]),
    }
    return openapi_v2_pb2.Document(**fields).SerializeToString()


def _path(name: str, patch: Document) -> Document:
    queries = ({"location": "query", "name": query["name"], "type": "string"} for query in patch["parameters"])
    parameters = [{"parameter": {"non_body": {"query": query}}} for query in queries]
    return {"name": name, "value": {"patch": {"parameters": parameters, "extensions": _extensions(patch)}}}


def _schemas(schemas: Document) -> Document:
    return {"entries": [{"name": name, "value": _schema(schema)} for name, schema in schemas.items()]}


def _schema(schema: Document) -> Document:
    """Convert the parts of a schema that `explain` prints. OpenAPI v2 supports neither `nullable` nor unions."""
    options: list[Document] = schema.get("allOf") or schema.get("anyOf") or []
    if "$ref" not in schema and len(options) == 1:
        schema = {**schema, **options[0]}
    fields = {"description": schema.get("description")}
    if "$ref" in schema:
        return fields | {"ref": schema["$ref"].replace("#/components/schemas/", "#/definitions/")}
    return fields | {
        "required": schema.get("required"),
        "type": {"name": schema["type"]} if schema.get("type") else None,
        "additional_properties": _nested(schema.get("additionalProperties")),
        "items": _nested(schema.get("items")),
        "properties": _schemas(schema["properties"]) if schema.get("properties") else None,
        "extensions": _extensions(schema),
    }


def _nested(schema: object) -> Document | None:
    return {"schema": _schema(schema)} if isinstance(schema, dict) else None


def _extensions(owner: Document) -> list[Document]:
    """Encode the vendor extensions. Their values are YAML, so JSON is also valid."""
    return [{"name": KIND, "value": {"yaml": json.dumps(owner[KIND])}}] if KIND in owner else []
