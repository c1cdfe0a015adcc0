"""The verbs that describe kinds: explain, schema, api-resources."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator
from typing import Annotated, Any, NamedTuple

import typer

from rmctl.cli.client.kinds import find_kind
from rmctl.cli.client.models import Models, Schema, models
from rmctl.cli.client.session import Session
from rmctl.cli.errors import UsageProblem
from rmctl.cli.output.formats import emit, listed
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, safe
from rmctl.resources.canonical_json import without

WIDTH = 100
STEP = re.compile(r"[^.\[\]]+")
INDEX = re.compile(r"\[[0-9]+\]")
"""Ignored in a path, so that one can be pasted from an error message."""
DEEPEST = 8
BOUNDS = {
    "minimum": "at least {}",
    "maximum": "at most {}",
    "minLength": "at least {} characters",
    "maxLength": "at most {} characters",
    "minItems": "at least {} items",
    "maxItems": "at most {} items",
    "pattern": "must match {}",
}
EXCLUSIVE_BOUNDS = {"minimum": "more than {}", "maximum": "less than {}"}
SCHEMA_DRAFT = "https://json-schema.org/draft/2020-12/schema"
API_VERSION = "rmctl/v1"
KINDS_HEADER = ("NAME", "SHORT", "KIND", "IN A PROJECT", "VERBS")
APPLIED_METADATA = ("name", "labels", "annotations")


class Row(NamedTuple):
    """One field. `notes` has its default and bounds."""

    name: str
    type: str
    notes: str
    description: str


def explain(
    context: typer.Context,
    path: Annotated[
        str, typer.Argument(metavar="KIND[.FIELD]...", help="a kind or one of its fields, such as bundle.spec.jobs")
    ],
    recursive: Annotated[bool, typer.Option("--recursive", help="include nested fields")] = False,
) -> int:
    """Describe a kind or one of its fields. Built-in kinds need no server."""
    session: Session = context.obj
    form = session.output("json", "yaml")
    word, *steps = STEP.findall(INDEX.sub("", path).replace("/", ".")) or [""]
    kind, found = models(session, word)
    schema, walked = found.resolved(found.of(kind.name)), kind.name
    for step in steps:
        schema, walked = _field(found, schema, step, walked)
    if form:
        emit({"path": walked, "schema": schema}, form)
        return 0
    _print_schema(found, schema, walked, recursive=recursive)
    return 0


def _field(found: Models, schema: Schema, step: str, walked: str) -> tuple[Schema, str]:
    """The schema and path of a field: of an object, of the items of a list, or of the values of a mapping."""
    inner, shown = opened(found, schema, walked)
    fields = inner.get("properties") or {}
    if step in fields:
        return found.resolved(fields[step]), f"{shown}.{step}"
    rest = inner.get("additionalProperties")
    if isinstance(rest, dict) and not fields:
        return found.resolved(rest), f"{shown}.{step}"
    from difflib import get_close_matches

    near = get_close_matches(step, fields, n=1)
    guess = f" (did you mean {near[0]}?)" if near else ""
    known = f"fields: {', '.join(fields)}" if fields else f"{shown} has no fields"
    raise UsageProblem(f'{shown} has no field "{safe(step)}"{guess}', hint=known)


def opened(found: Models, schema: Schema, walked: str = "") -> tuple[Schema, str]:
    """The schema of the object inside lists and alternatives, and its path."""
    schema = found.resolved(schema)
    if schema.get("type") == "array" and isinstance(schema.get("items"), dict):
        return opened(found, schema["items"], f"{walked}[]")
    for option in schema.get("anyOf", ()):
        inner = found.resolved(option)
        if inner.get("properties") or inner.get("type") == "array":
            return opened(found, inner, walked)
    return schema, walked


def _print_schema(found: Models, schema: Schema, walked: str, *, recursive: bool) -> None:
    """Like kubectl, `--recursive` prints an outline without the descriptions of the fields."""
    out(safe(f"{walked}  {_type(found, schema)}"))
    for paragraph in (_description(found, schema), _capitalized(_notes(schema))):
        if paragraph:
            out()
            out_lines(_wrapped(paragraph))
    inner, shown = _object_in(found, schema, walked)
    rows = list(rows_of(found, inner, "", recursive=recursive))
    if rows:
        out()
        out(safe(f"Fields of {shown}"))
    for row, line in zip(rows, lines([(row.name, row.type, row.notes) for row in rows]), strict=True):
        out(f"  {line}")
        out_lines(() if recursive else _wrapped(row.description, " " * 6))


def _wrapped(text: str, indent: str = "") -> list[str]:
    wrapped = textwrap.wrap(text, WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
    return [safe(line) for line in wrapped]


def _capitalized(text: str) -> str:
    return text[:1].upper() + text[1:]


def _description(found: Models, schema: Schema) -> str:
    """The description of a field, or else that of its model, on one line."""
    text = schema.get("description") or _object_in(found, schema)[0].get("description") or ""
    return " ".join(str(text).split())


def _object_in(found: Models, schema: Schema, walked: str = "") -> tuple[Schema, str]:
    """Like `opened`, but it also enters the values of a mapping, whose keys the path shows as `*`."""
    inner, shown = opened(found, schema, walked)
    values = inner.get("additionalProperties")
    if isinstance(values, dict) and not inner.get("properties"):
        return opened(found, values, f"{shown}.*")
    return inner, shown


def rows_of(found: Models, schema: Schema, above: str, *, recursive: bool, depth: int = 0) -> Iterator[Row]:
    """The fields of an object; with `recursive`, each followed by those nested in it."""
    for name, field in (schema.get("properties") or {}).items():
        whole = found.resolved(field)
        needed = "required" if name in schema.get("required", ()) else ""
        notes = "; ".join(part for part in (needed, _notes(whole)) if part)
        yield Row(f"{above}{name}", _type(found, whole), notes, _description(found, whole))
        inner, shown = _object_in(found, whole, f"{above}{name}")
        if recursive and depth < DEEPEST:
            yield from rows_of(found, inner, f"{shown}.", recursive=True, depth=depth + 1)


def _type(found: Models, schema: Schema) -> str:
    """The type in short: `integer`, `[string]`, `{string: number}`, `Ready | delete`."""
    schema = found.resolved(schema)
    if "enum" in schema:
        return " | ".join(map(str, schema["enum"]))
    options = schema.get("anyOf")
    if options:
        return " | ".join(dict.fromkeys(_type(found, option) for option in options))
    match schema.get("type"):
        case "array":
            return f"[{_type(found, schema.get('items') or {})}]"
        case "object" if isinstance(schema.get("additionalProperties"), dict):
            return f"{{string: {_type(found, schema['additionalProperties'])}}}"
        case "string":
            return "time" if schema.get("format") == "date-time" else "string"
        case str(name):
            return name
        case _:
            return "object" if schema.get("properties") else "any"


def _notes(schema: Schema) -> str:
    """The default and the bounds."""
    parts = ["not supported"] if schema.get("deprecated") else []
    if schema.get("default") is not None and not isinstance(schema["default"], dict):
        parts.append(f"default {_json(schema['default'])}")
    for key, text in BOUNDS.items():
        if key in schema:
            above = {"minimum": "exclusiveMinimum", "maximum": "exclusiveMaximum"}.get(key, "")
            words = EXCLUSIVE_BOUNDS[key] if schema.get(above) is True else text
            note = words.format(schema[key])
            parts.append(note.removesuffix("s") if schema[key] == 1 else note)
    return ", ".join(parts)


def _json(value: Any) -> str:
    return value if isinstance(value, str) and value else json.dumps(value, ensure_ascii=False)


def schema(
    context: typer.Context,
    word: Annotated[str, typer.Argument(metavar="[KIND]", help="kind [default: all]")] = "",
) -> int:
    """Print the JSON Schema of manifests, without a server."""
    session: Session = context.obj
    form = session.output("json", "yaml") or "json"
    from rmctl.resources.registry import BY_NAME

    if word:
        kind = find_kind(word)
        if kind is None or kind.name not in BY_NAME:
            raise UsageProblem(f'no built-in kind "{word}"', hint=f"kinds: {', '.join(BY_NAME)}")
        emit({"$schema": SCHEMA_DRAFT, **_manifest(kind.name)}, form)
        return 0
    applied = [name for name, kind in BY_NAME.items() if kind.applied]
    definitions: dict[str, Any] = {}
    for name in applied:
        whole = _manifest(name)
        definitions |= whole.pop("$defs", {})
        definitions[name] = whole
    emit(
        {"$schema": SCHEMA_DRAFT, "oneOf": [{"$ref": f"#/$defs/{name}"} for name in applied], "$defs": definitions},
        form,
    )
    return 0


def _manifest(name: str) -> dict[str, Any]:
    """The envelope with the spec of a kind."""
    from rmctl.api.http.openapi.schemas import ENVELOPE, metadata
    from rmctl.resources.registry import BY_NAME

    kind = BY_NAME[name]
    spec = kind.spec.model_json_schema(by_alias=True)
    described = metadata()
    fields = (*APPLIED_METADATA, *(("project", "namespace") if kind.namespaced else ()))
    about = {field: without(described["properties"][field], "nullable") for field in fields}
    whole: dict[str, Any] = {
        "title": name,
        "type": "object",
        "properties": {
            "apiVersion": {"const": API_VERSION, "description": ENVELOPE["apiVersion"]},
            "kind": {"const": name, "description": ENVELOPE["kind"]},
            "metadata": {**described, "properties": about, "required": ["name"]},
            "spec": {key: value for key, value in spec.items() if key != "$defs"},
        },
        "required": ["kind", "metadata", "spec"],
    }
    return {**whole, **({"$defs": spec["$defs"]} if "$defs" in spec else {})}


def api_resources(
    context: typer.Context, no_headers: Annotated[bool, typer.Option("--no-headers", help="omit the header")] = False
) -> int:
    """List the kinds that the server has."""
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    found = [
        entry
        for entry in session.client.get("/apis/rmctl/v1").get("resources", [])
        if "/" not in str(entry.get("name", "/"))
    ]
    if form in ("json", "yaml"):
        emit(listed(found), form)
        return 0
    if form == "name":
        for entry in found:
            out(safe(str(entry["name"])))
        return 0
    rows = [
        (
            str(entry["name"]),
            ",".join(map(str, entry.get("shortNames") or ())) or "-",
            str(entry.get("kind")),
            "yes" if entry.get("namespaced") else "no",
            ",".join(map(str, entry.get("verbs") or ())),
        )
        for entry in found
    ]
    out_lines(lines(rows if no_headers else [KINDS_HEADER, *rows]))
    return 0
