"""Parses documents into models, and reports all errors with their fields and what is allowed."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from rmctl.resources.canonical_json import Document
from rmctl.resources.documents.text import step
from rmctl.resources.errors import InvalidField
from rmctl.resources.model import quoted, spelled
from rmctl.resources.names import LABEL_RULE
from rmctl.resources.resource import Spec

M = TypeVar("M", bound=BaseModel)
SYNONYMS = {
    "cpu": "requiredCapacity",
    "cpus": "requiredCapacity",
    "memory": "requiredMemoryMiB",
    "ports": "requiredHostPorts",
    "args": "command",
    "replicas": "resiliencePolicy",
}
"""The fields that other tools call by another name."""
FIELD = re.compile(r"[a-z][A-Za-z0-9_]*")
FIELD_PREFIX = re.compile(r"([a-z][A-Za-z0-9.\[\]]*): ")
SCALARS = ("int", "str", "float", "bool")
"""The names that pydantic gives to types in a union, where they could be names of fields."""


@dataclass(frozen=True)
class FieldError:
    """An error in a field such as `spec.jobs[1].requirements`: what is allowed, and a hint on what to do."""

    path: str
    message: str
    hint: str = ""
    unknown: bool = False
    code: str = ""
    """A stable code for programs, if the error has one."""
    missing: bool = False

    @property
    def reason(self) -> str:
        return "FieldValueUnknown" if self.unknown else "FieldValueRequired" if self.missing else "FieldValueInvalid"

    def __str__(self) -> str:
        return self.message if self.unknown else f"{self.path}: {self.message}" if self.path else self.message


class Invalid(Exception):
    """An invalid document, with all errors that were found."""

    def __init__(self, errors: Sequence[FieldError]) -> None:
        super().__init__("; ".join(map(str, errors)))
        self.errors = tuple(errors)


def parse(model: type[M], document: object, *, path: str = "spec", by_name: bool | None = None) -> M:
    """Parse a document. Raises Invalid with all errors.

    Unless `by_name` is false, fields may also be called as in the model: `job_name` for `jobName`.
    """
    if not isinstance(document, dict):
        raise Invalid([FieldError(path, f"expected an object, got {spelled(document)}")])
    broken = model.broken_rules(document) if issubclass(model, Spec) else ()
    rules = [FieldError(f"{path}.{rule.field}", rule.words, code=rule.code, missing=rule.missing) for rule in broken]
    try:
        parsed = model.model_validate(document, by_name=by_name)
    except ValidationError as error:
        raise Invalid(_field_errors(model, document, error.errors(include_url=False), path) + rules) from None
    if rules:
        raise Invalid(rules)
    return parsed


def _field_errors(
    model: type[BaseModel], document: Document, errors: Sequence[ErrorDetails], path: str
) -> list[FieldError]:
    found: dict[str, FieldError] = {}
    for error in errors:
        if _is_consequence(error, errors):
            continue
        problem = _field_error(model, error, _fields(error, document), path)
        found.setdefault(problem.path + problem.message * problem.unknown, problem)
    return list(found.values())


def _is_consequence(error: ErrorDetails, others: Iterable[ErrorDetails]) -> bool:
    """Whether another error caused this one: invalid items do not count for the length of a list, and a default that
    depends on an invalid field cannot be computed.
    """
    if error["type"] == "too_short":
        depth = len(error["loc"])
        return any(len(other["loc"]) > depth and other["loc"][:depth] == error["loc"] for other in others)
    return error["type"] == "default_factory_not_called"


_EXPECTED = {
    "int_type": "an integer",
    "int_from_float": "an integer",
    "float_type": "a number",
    "int_parsing": "an integer",
    "string_type": "text",
    "bool_type": "true or false",
    "bool_parsing": "true or false",
    "tuple_type": "a list",
    "list_type": "a list",
    "dict_type": "an object",
    "model_type": "an object",
    "model_attributes_type": "an object",
}
UNITS = {
    "requiredCapacity": "of vCPU, such as 0.5",
    "MiB": "of MiB, such as 2048",
    "GiB": "of GiB, such as 20",
    "Seconds": "of seconds, such as 30",
}
"""What the numbers of a field count, by the end of its name."""
PLAIN = ("a number", "an integer", "true or false")
"""The types whose fields hold no secrets, so that messages may repeat a wrong value."""
_COMPOSE_FIELDS = {
    "entrypoint": "container.entrypoint",
    "environment": "env",
    "healthcheck": "readiness",
    "network_mode": "container.network",
    "ports": "requirements.requiredHostPorts",
    "volumes": "container.volumes",
}
"""The fields of a job, by their names in a compose file."""
_LIMITS = {
    "greater_than": "must be > {gt:.10g}",
    "greater_than_equal": "must be >= {ge:.10g}",
    "less_than": "must be < {lt:.10g}",
    "less_than_equal": "must be <= {le:.10g}",
    "too_short": "at least {min_length} needed",
    "too_long": "at most {max_length}",
    "string_too_short": "must not be empty",
    "string_too_long": "at most {max_length} characters",
}


def _field_error(model: type[BaseModel], error: ErrorDetails, fields: Sequence[int | str], path: str) -> FieldError:
    refused = _refused_field(model, fields, path)
    if refused is not None:
        return refused
    where = _joined(path, fields)
    value, context = error["input"], error.get("ctx", {})
    match error["type"]:
        case "invalid_key":
            return FieldError(_joined(path, fields[:-1]), "keys must be strings")
        case "string_type" if error["loc"][-1] == "[key]":
            return FieldError(_joined(path, fields[:-1]), "keys must be strings")
        case "extra_forbidden":
            return _unknown_field(model, fields, where)
        case "missing":
            return FieldError(where, "required", missing=True)
        case "literal_error":
            return _choice_error(where, value, str(context["expected"]))
        case "value_error":
            return _rule_error(model, where, context["error"], value)
        case kind if kind in _EXPECTED:
            return _type_error(where, _EXPECTED[kind], value)
        case kind if kind in _LIMITS:
            return FieldError(where, _limit_message(kind, context, value), code=_limit_code(where, kind))
        case _:
            return FieldError(where, error["msg"])


def _refused_field(model: type[BaseModel], fields: Sequence[int | str], path: str) -> FieldError | None:
    """The error for a field of a spec, or of one of its jobs, that does not work, whatever its value is."""
    depth = {"jobs": 2, "job": 1}.get(str(fields[0]), 0) if len(fields) > 1 else 0  # jobs, index, field
    depth = depth if len(fields) > depth else 0
    refusals = model.refused_fields if issubclass(model, Spec) else {}
    message = refusals.get(_folded(str(fields[depth]))) if fields else None
    return None if message is None else FieldError(_joined(path, fields[: depth + 1]), message)


def _fields(error: ErrorDetails, document: Any) -> list[int | str]:
    """The fields and items that lead to an error, without the types of a union that pydantic puts in between."""
    found: list[int | str] = []
    value = document
    for part in error["loc"]:
        if isinstance(value, dict) and part in value:
            value = value[part]
        elif isinstance(value, list) and isinstance(part, int):
            value = value[part] if part < len(value) else None
        elif error["type"] == "missing" and part == error["loc"][-1]:
            value = None
        elif not isinstance(part, str) or not FIELD.fullmatch(part) or part in SCALARS:
            continue
        found.append(part)
    return found


def _joined(path: str, fields: Iterable[int | str]) -> str:
    for field in fields:
        path = step(path, field)
    return path


def _type_error(where: str, expected: str, value: object) -> FieldError:
    remedy = ""
    if expected == "text" and isinstance(value, int | float):
        remedy = "; put it in quotes"
    elif expected == "a list" and isinstance(value, str):
        example = ', such as [sleep, "600"]' if where.endswith((".command", ".exec")) else ""
        remedy = f"; write its items in brackets{example}"
    elif expected in ("a number", "an integer") and isinstance(value, str):
        example = next((f" {text}" for end, text in UNITS.items() if where.endswith(end)), "")
        remedy = f"; write a plain number{example}"
    return FieldError(where, f"expected {expected}, got {_described(where, expected, value)}{remedy}")


def _described(where: str, expected: str, value: object) -> str:
    """The type of a value, and the value itself unless it may hold a secret."""
    plain = expected in PLAIN or (expected == "a list" and not where.endswith((".command", ".exec")))
    if isinstance(value, bool) and plain:
        return f"boolean {str(value).lower()}"
    return f"text {quoted(value)}" if isinstance(value, str) and plain else spelled(value)


def _limit_message(kind: str, context: Mapping[str, Any], value: object) -> str:
    """The limit, and the value that breaks it: a number, or the length of a text or list."""
    message = _LIMITS[kind].format(**context)
    match value:
        case str() | list() | tuple() | dict():
            return f"{message}, got {len(value)}" if value else message
        case _:
            return f"{message}, got {spelled(value)}"


def _limit_code(where: str, kind: str) -> str:
    return "emptyPoolName" if kind == "string_too_short" and where.endswith(("spec.pool", "Policy.pool")) else ""


def _rule_error(model: type[BaseModel], where: str, error: Exception, value: object) -> FieldError:
    """The error of a model's validator. That of a custom kind names a field by starting its text with `FIELD: `."""
    if isinstance(error, InvalidField):
        return FieldError(f"{where}.{error.field}", error.message)
    text = str(error)
    if not model.__module__.startswith(f"{__package__}.") and (prefix := FIELD_PREFIX.match(text)):
        return FieldError(f"{where}.{prefix[1]}", text[prefix.end() :])
    named = text == LABEL_RULE and isinstance(value, str)
    return FieldError(where, f"{text}, got {quoted(value)}" if named else text)


def _unknown_field(model: type[BaseModel], fields: Sequence[int | str], where: str) -> FieldError:
    name, known = str(fields[-1]), _field_names(model, fields[:-1])
    near = (_COMPOSE_FIELDS.get(name) if "container" in known else None) or _closest(name, known)
    return FieldError(where, f"unknown field {where}{f' (did you mean {near}?)' if near else ''}", unknown=True)


def _closest(name: str, known: Sequence[str]) -> str | None:
    """The field that a misspelt name stands for. Case, hyphens and underscores do not count."""
    same = (field for field in known if _folded(field) in (_folded(name), SYNONYMS.get(_folded(name), "").lower()))
    return next(same, None) or next(iter(difflib.get_close_matches(name, known, n=1, cutoff=0.6)), None)


def _folded(name: str) -> str:
    return name.replace("-", "").replace("_", "").lower()


def _field_names(model: type[BaseModel], location: Sequence[int | str]) -> list[str]:
    schema: dict[str, Any] = model.model_json_schema(by_alias=True)
    definitions = schema.get("$defs", {})
    current = schema
    for part in location:
        current = _resolve(current, definitions)
        if isinstance(part, int):
            current = current.get("items", {})
        else:
            known, rest = current.get("properties", {}), current.get("additionalProperties")
            current = known.get(part) or (rest if isinstance(rest, dict) else {})
    return list(_resolve(current, definitions).get("properties", {}))


def _resolve(schema: dict[str, Any], definitions: dict[str, Any]) -> dict[str, Any]:
    for option in schema.get("anyOf", ()):
        if "$ref" in option:
            schema = option
            break
    if "$ref" in schema:
        resolved: dict[str, Any] = definitions[schema["$ref"].rsplit("/", 1)[1]]
        return resolved
    return schema


def _choice_error(where: str, value: object, expected: str) -> FieldError:
    choices = [word.strip().strip("'") for word in expected.replace(" or ", ", ").split(",")]
    listed = ", ".join(choices)
    if not isinstance(value, str):
        return FieldError(where, f"expected one of {listed}, got {spelled(value)}")
    near = difflib.get_close_matches(value, choices, n=1, cutoff=0.5)
    guess = f" (did you mean {near[0]}?)" if near else ""
    return FieldError(where, f'"{value}" is not one of {listed}{guess}')
