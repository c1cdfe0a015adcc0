"""The base class of all validated models, and their field types."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple, Self, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, JsonValue, PlainSerializer, Strict
from pydantic.alias_generators import to_camel

from rmctl.resources.field_docs import field_descriptions
from rmctl.resources.instants import instant, rfc3339, timestamp

MERGE_KEY = "x-kubernetes-patch-merge-key"
MAX_EXACT_FLOAT = 2**53


def _whole_number(value: object) -> object:
    """JSON Schema counts 2.0 as an integer, and many encoders write every number that way."""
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
"""Unix seconds inside, RFC 3339 with Z on the wire."""
Timestamp = Annotated[
    float,
    BeforeValidator(timestamp),
    PlainSerializer(rfc3339, return_type=str, when_used="json"),
    Field(json_schema_extra={"type": "string", "format": "date-time"}),
]
"""An instant in a manifest: written as text, never as a number."""


BOUND_KEYWORDS = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}


def _complete_schema(schema: dict[str, Any], model: type[BaseModel]) -> None:
    """Add the descriptions of a model's fields to its JSON Schema."""
    descriptions, properties = field_descriptions(model), schema.get("properties", {})
    for name, field in model.model_fields.items():
        described = properties.get(field.alias, properties.get(name))
        if described is not None and name in descriptions:
            described["description"] = descriptions[name]
    _rename_bounds(list(properties.values()))


def _rename_bounds(schema: object) -> None:
    """pydantic writes a bound that follows a validator, as every bound of an `Int` does, under its own name."""
    if isinstance(schema, list):
        for inner in schema:
            _rename_bounds(inner)
    elif isinstance(schema, dict):
        for name, keyword in BOUND_KEYWORDS.items():
            if name in schema:
                schema[keyword] = schema.pop(name)
        _rename_bounds([schema.get(key) for key in ("items", "additionalProperties", "anyOf")])


class Frozen(BaseModel):
    """A value. Change means a new value (`model_copy(update=…)`)."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", alias_generator=to_camel, populate_by_name=True, json_schema_extra=_complete_schema
    )

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """As pydantic's, in a fifth of the time for models that have neither private nor extra fields."""
        if deep or self.__pydantic_extra__ is not None or self.__pydantic_private__ is not None:
            return super().model_copy(update=update, deep=deep)
        copy, given, assign = object.__new__(type(self)), update or {}, object.__setattr__
        assign(copy, "__dict__", {**self.__dict__, **given})
        assign(copy, "__pydantic_fields_set__", self.__pydantic_fields_set__.union(given))
        assign(copy, "__pydantic_extra__", None)
        assign(copy, "__pydantic_private__", None)
        return copy


F = TypeVar("F", bound=Frozen)


def updated(value: F, /, **fields: Any) -> F:
    """A copy with these fields changed. They are not validated."""
    return value.model_copy(update=fields)


def spelled(value: object) -> str:
    """The name of a value in messages: its JSON type, or the number itself."""
    match value:
        case None:
            return "null"
        case bool():
            return "boolean"
        case int() | float():
            return repr(value)
        case str():
            return "text"
        case list() | tuple():
            return "a list"
        case dict():
            return "an object"
        case _:
            return type(value).__name__


def quoted(value: object) -> str:
    """A value for an error message: text in quotes, numbers as they are, otherwise the type."""
    return f'"{printable(value)}"' if isinstance(value, str) else spelled(value)


def printable(text: str, limit: int = 80) -> str:
    """The text on one line, with control characters escaped, cut after `limit` characters."""
    shown = "".join(c if c.isprintable() else c.encode("unicode_escape", "replace").decode() for c in text[:limit])
    return shown + ("…" if len(text) > limit else "")


def merged_by(key: str) -> dict[str, JsonValue]:
    """The schema extension of a list whose items a strategic merge patch merges by this field, which is unique."""
    return {MERGE_KEY: key, "x-kubernetes-patch-strategy": "merge"}


class Finding(NamedTuple):
    """A value that new manifests must not have. `field` counts from the spec on, or from the item of a list in it."""

    field: str
    value: Any
    message: str
    code: str = ""
    missing: bool = False


class BrokenRule(NamedTuple):
    """`field` counts from the spec on: `tiers[1].name`. `code` is stable, the words are for people."""

    field: str
    words: str
    code: str = ""
    missing: bool = False
