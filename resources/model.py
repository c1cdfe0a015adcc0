"""The base class and field types for all validated models."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Annotated, Any, NamedTuple, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, JsonValue, PlainSerializer, Strict
from pydantic.alias_generators import to_camel

from rmctl.resources.field_docs import field_descriptions
from rmctl.resources.instants import instant, rfc3339, timestamp

MERGE_KEY = "x-kubernetes-patch-merge-key"
MAX_EXACT_FLOAT = 2**53


def _whole_number(value: object) -> object:
    """Accept whole floats: JSON Schema treats 2.0 as an integer, and many encoders write all numbers that way."""
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) <= MAX_EXACT_FLOAT else value


Text = Annotated[str, Strict()]
Int = Annotated[int, Strict(), BeforeValidator(_whole_number)]
Bool = Annotated[bool, Strict()]
Number = Annotated[float, Strict(), Field(allow_inf_nan=False)]
Count = Annotated[Int, Field(ge=0)]
Instant = Annotated[
    float,
    BeforeValidator(instant),
    PlainSerializer(rfc3339, return_type=str, when_used="json"),
    Field(json_schema_extra={"type": "string", "format": "date-time"}),
]
"""Unix seconds internally, and RFC 3339 UTC on the wire."""
Timestamp = Annotated[
    float,
    BeforeValidator(timestamp),
    PlainSerializer(rfc3339, return_type=str, when_used="json"),
    Field(json_schema_extra={"type": "string", "format": "date-time"}),
]
"""A time in a manifest, which must be written as a string rather than a number."""


BOUND_KEYWORDS = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}


def _complete_schema(schema: dict[str, Any], model: type[BaseModel]) -> None:
    """Add the field descriptions to a model's JSON Schema."""
    descriptions, properties = field_descriptions(model), schema.get("properties", {})
    for name, field in model.model_fields.items():
        described = properties.get(field.alias, properties.get(name))
        if described is not None and name in descriptions:
            described["description"] = descriptions[name]
    _rename_bounds(list(properties.values()))


def _rename_bounds(schema: object) -> None:
    """Rename numeric bounds such as `ge` to their JSON Schema keywords, such as `minimum`.

    pydantic emits its own names for bounds that are declared after a validator, as they are on `Int`.
    """
    if isinstance(schema, list):
        for inner in schema:
            _rename_bounds(inner)
    elif isinstance(schema, dict):
        for name, keyword in BOUND_KEYWORDS.items():
            if name in schema:
                schema[keyword] = schema.pop(name)
        _rename_bounds([schema.get(key) for key in ("items", "additionalProperties", "anyOf")])


class Frozen(BaseModel):
    """An immutable model. Use `updated` to derive a modified one."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", alias_generator=to_camel, populate_by_name=True, json_schema_extra=_complete_schema
    )


F = TypeVar("F", bound=Frozen)


def updated(value: F, /, **fields: Any) -> F:
    """Return the model with these fields changed, without validating their values. Raises TypeError for other names.

    Most steps of a reconcile change nothing. They get the same model back, so its `model_fields_set` does not grow.
    """
    current = vars(value)
    differs = False
    for name, new in fields.items():
        if name not in current:
            raise TypeError(f"{type(value).__name__} has no field {name}")
        if new is not current[name]:
            differs = True
    return value.model_copy(update=fields) if differs else value


def duplicates(names: Iterable[str]) -> list[str]:
    """Return the names that occur more than once, in the order of their first occurrence."""
    return [name for name, count in Counter(names).items() if count > 1]


def merged_by(key: str) -> dict[str, JsonValue]:
    """Return the schema extension that makes strategic merge patches match a list's items by this unique key."""
    return {MERGE_KEY: key, "x-kubernetes-patch-strategy": "merge"}


class SpecFinding(NamedTuple):
    """A value that is invalid in new manifests. `field` is relative to the spec, or to the enclosing list item."""

    field: str
    value: Any
    message: str
    code: str = ""
    missing: bool = False


class BrokenRule(NamedTuple):
    """A failed cross-field rule. `field` is relative to the spec, as in `tiers[1].name`. Only `code` is stable."""

    field: str
    message: str
    code: str = ""
    missing: bool = False
