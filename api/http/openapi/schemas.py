"""The common parts of OpenAPI schemas, and the schemas of custom kinds."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rmctl.resources.canonical_json import Document
from rmctl.resources.kind import Shape
from rmctl.resources.kinds.custom import DefinedStatus
from rmctl.resources.merge import without_nulls
from rmctl.resources.metadata import Metadata, OwnerReference

PREFIX = "rmctl.v1."
REFERENCE = "#/components/schemas/" + PREFIX + "{model}"
META = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"
LOCAL = "#/$defs/"
BRACES = re.compile(r"\{(\w+)\}")
MAX_DEPTH = 32
MAX_MODELS = 500
TEXTS = frozenset({"description", "format", "pattern"})
NUMBERS = frozenset(
    "minimum maximum exclusiveMinimum exclusiveMaximum multipleOf minLength maxLength minItems maxItems".split()
)
FLAGS = frozenset({"uniqueItems", "additionalProperties", "writeOnly", "x-kubernetes-preserve-unknown-fields"})
LISTS = frozenset({"anyOf", "allOf", "oneOf"})
PLAIN = (str, int, float, bool, type(None))
TYPES = frozenset({"object", "array", "string", "integer", "number", "boolean", "null"})
ENVELOPE = {"apiVersion": "The API group and version: `rmctl/v1`.", "kind": "The kind of the resource."}
ANY_FIELDS: Document = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


def manifest_schema(kind: str, description: str) -> Document:
    """The schema of a manifest, with references to those of its spec and status."""
    parts = {part: {"$ref": f"#/components/schemas/{PREFIX}{kind}.{part}"} for part in ("spec", "status")}
    return {
        "type": "object",
        "description": description,
        "properties": {
            "apiVersion": {"type": "string", "description": ENVELOPE["apiVersion"]},
            "kind": {"type": "string", "description": ENVELOPE["kind"]},
            "metadata": {"allOf": [{"$ref": f"#/components/schemas/{META}"}], "default": {}},
            **parts,
        },
        "x-kubernetes-group-version-kind": [gvk(kind)],
    }


def path_item(path: str, operations: Document) -> Document:
    """The operations of a path, with the parameters that it contains in braces."""
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}} for name in BRACES.findall(path)
    ]
    return {**operations, "parameters": parameters} if parameters else operations


def gvk(kind: str) -> Document:
    return {"group": "rmctl", "version": "v1", "kind": kind}


def to_openapi_3(schema: Any) -> Any:
    """Convert current JSON Schema to that of OpenAPI 3.0, which has `nullable`, but no `const` and no tuples."""
    if isinstance(schema, list):
        return [to_openapi_3(inner) for inner in schema]
    if not isinstance(schema, dict):
        return schema
    changed = {
        key: to_openapi_3(value) for key, value in schema.items() if key not in ("title", "const", "prefixItems")
    }
    properties = schema.get("properties")
    if isinstance(properties, dict):
        changed["properties"] = {name: to_openapi_3(inner) for name, inner in properties.items()}
    if "const" in schema:
        changed["enum"] = [schema["const"]]
    for bound in ("exclusiveMinimum", "exclusiveMaximum"):
        if isinstance(changed.get(bound), int | float) and not isinstance(changed[bound], bool):
            changed["minimum" if bound == "exclusiveMinimum" else "maximum"] = changed[bound]
            changed[bound] = True
    options = changed.get("anyOf")
    if isinstance(options, list) and {"type": "null"} in options:
        left = [option for option in options if option != {"type": "null"}]
        changed.pop("anyOf")
        changed |= {"nullable": True} | (left[0] if len(left) == 1 and "$ref" not in left[0] else {"anyOf": left})
    default = changed.get("default", "")
    if default is None or (changed.get("type") == "string" and not isinstance(default, str)):
        del changed["default"]  # instants have numbers as defaults
    elif isinstance(default, dict):
        changed["default"] = without_nulls(default)
    if "$ref" in changed and len(changed) > 1:
        changed["allOf"] = [{"$ref": changed.pop("$ref")}]
    return changed


def metadata() -> Document:
    """The schema of `metadata`, with its models inline, since core kinds share it."""
    schema = Metadata.model_json_schema(by_alias=True)
    schema["properties"]["ownerReferences"]["items"] = schema.pop("$defs")[OwnerReference.__name__]
    del schema["additionalProperties"]  # clients send further fields of Kubernetes, which the server ignores
    converted: Document = to_openapi_3(schema)
    return converted


def schemas(shape: Shape) -> Document:
    """The schemas of a custom kind and its models, by name. References are valid only between its own models."""
    found: Document = {}
    for part in ("spec", "status"):
        schema = shape.parts.get(part)
        found |= _part_schemas(f"{PREFIX}{shape.kind}.{part}", schema if isinstance(schema, dict) else ANY_FIELDS)
    status = f"{PREFIX}{shape.kind}.status"
    found[status], more = _add_common_status(found[status])
    found |= more
    return found | {PREFIX + shape.kind: manifest_schema(shape.kind, shape.description)}


def unknown_schemas(kind: str, description: str) -> Document:
    """The schemas of a custom kind whose fields are not known here: clients accept any spec; the server checks it."""
    return schemas(Shape(kind, "", {}, description))


def _part_schemas(name: str, schema: Document) -> Document:
    models = schema.get("$defs")
    inner = dict(list(models.items())[:MAX_MODELS]) if isinstance(models, dict) else {}
    names = {model: f"{name}.{model}" for model in inner}
    found = {names[model]: to_openapi_3(_clean(definition, names)) for model, definition in inner.items()}
    return {**found, name: to_openapi_3(_clean(schema, names))}


def _add_common_status(status: Document) -> tuple[Document, Document]:
    """(the status with the fields that rmctl adds to every custom kind, the models of these fields)."""
    common = DefinedStatus.model_json_schema(by_alias=True, ref_template=REFERENCE)
    models = {PREFIX + name: to_openapi_3(schema) for name, schema in common.pop("$defs", {}).items()}
    if "$ref" in status or "allOf" in status:
        return status, models
    return {**status, "properties": {**status.get("properties", {}), **to_openapi_3(common)["properties"]}}, models


def _clean(schema: Any, names: Mapping[str, str], depth: int = 0) -> Document:
    """Drop everything that is not valid JSON Schema, since one invalid word makes clients refuse the whole document."""
    if not isinstance(schema, dict) or depth > MAX_DEPTH:
        return {}
    model = str(schema.get("$ref", "")).removeprefix(LOCAL)
    if model in names:
        return {"$ref": REFERENCE.format(model=names[model].removeprefix(PREFIX))}
    found: Document = {}
    for key, value in schema.items():
        cleaned = _clean_value(key, value, names, depth)
        if cleaned is not None:
            found[key] = cleaned
    return found


def _clean_value(key: str, value: Any, names: Mapping[str, str], depth: int) -> Any:
    """None if the value must be dropped."""
    match value:
        case str() if key in TEXTS or (key == "type" and value in TYPES):
            return value
        case bool() if key in FLAGS:
            return value
        case int() | float() if key in NUMBERS and not isinstance(value, bool):
            return value
        case dict() if key in ("items", "additionalProperties"):
            return _clean(value, names, depth + 1)
        case dict() if key == "properties":
            return {name: _clean(inner, names, depth + 1) for name, inner in value.items()}
        case list() if key in LISTS and value:
            return [_clean(inner, names, depth + 1) for inner in value]
        case list() if key == "required" and value and all(isinstance(name, str) for name in value):
            return list(value)
        case list() if key == "enum" and value and all(isinstance(option, PLAIN) for option in value):
            return list(value)
        case str() | int() | float() if key in ("default", "const"):
            return value
        case _:
            return None
