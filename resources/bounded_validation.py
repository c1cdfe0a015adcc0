"""Validates a document at a bounded cost: limits come before items, and a collection stops at its first error.

pydantic validates all of a collection's items before it checks the length, and builds an error for each invalid one.
That makes the best report for a small document. A large one gets a validator that is derived from the model's schema,
so the model's own validator, which parses stored specs, has no added cost.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Literal, TypeVar

from pydantic import BaseModel, GetCoreSchemaHandler
from pydantic_core import CoreSchema, PydanticKnownError, SchemaValidator, core_schema

M = TypeVar("M", bound=BaseModel)
Schema = dict[str, Any]
MAX_SMALL_VALUES = 5000
MAX_UNKNOWN_FIELDS = 32
"""Per object. This is more than a report lists, so that the report can say that it is incomplete."""
LIMIT_KEY = "rmctl_size_limit"
INPUT_TYPES: dict[str, tuple[type, ...]] = {"list": (list, tuple), "tuple": (list, tuple), "dict": (dict,)}
"""Sets are left out, because their limit applies after duplicates are dropped."""
NESTED_SCHEMAS = (
    "schema", "items_schema", "values_schema", "extras_schema", "fields", "choices", "definitions", "steps",
    "lax_schema", "strict_schema", "python_schema",
)  # fmt: skip


@dataclass(frozen=True)
class SizeLimit:
    """Declares a limit that a collection's own validator enforces, so that it is also checked before the items.

    It must directly follow the type in `Annotated`. A limit in bytes must count keys, and a byte per list item.
    """

    maximum: int
    unit: Literal["items", "bytes"] = "items"

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        schema = handler(source)
        return {**schema, "metadata": {**schema.get("metadata", {}), LIMIT_KEY: self}}


def is_large(document: object) -> bool:
    """Return True if the document has more than MAX_SMALL_VALUES values, without visiting the others."""
    values: list[Any] = [document]
    for value in values:
        if type(value) in (dict, list, tuple):
            if len(values) + len(value) > MAX_SMALL_VALUES:
                return True
            values += value.values() if type(value) is dict else value
    return False


def validate_bounded(
    model: type[M], document: object, *, by_name: bool | None = None, ignore_unknown: bool = False
) -> M:
    """Like `model_validate`, but the model bounds the number of errors, whatever the document's size."""
    parsed: M = _validator_of(model).validate_python(
        document, by_name=by_name, extra="ignore" if ignore_unknown else None
    )
    return parsed


@lru_cache(maxsize=64)  # a custom kind's model is a new class after every reload
def _validator_of(model: type[BaseModel]) -> SchemaValidator:
    model.model_rebuild()  # does nothing unless the model has deferred its schema
    # By default, pydantic would replace each model's changed schema with the validator that its class already has.
    return SchemaValidator(_bounded(model.__pydantic_core_schema__, {}), _use_prebuilt=False)


def _bounded(node: Any, config: Schema) -> Any:
    """Return a copy of a core schema, or of a list or map of them, with a guard on every collection and object."""
    if isinstance(node, list | tuple):
        return type(node)(_bounded(inner, config) for inner in node)
    if not isinstance(node, dict):
        return node
    if not isinstance(kind := node.get("type"), str):
        return {name: _bounded(inner, config) for name, inner in node.items()}
    config = node.get("config", config)
    schema = node | {key: _bounded(node[key], config) for key in NESTED_SCHEMAS if key in node}
    if kind in (*INPUT_TYPES, "set", "frozenset"):
        schema["fail_fast"] = True
    if kind in INPUT_TYPES and (limit := _find_limit(schema)):
        guard = partial(_check_length, INPUT_TYPES[kind], limit)
    elif kind == "model-fields" and config.get("extra_fields_behavior") == "forbid":
        guard = partial(_with_few_unknown_fields, _field_names(schema))
    else:
        return schema
    return core_schema.no_info_before_validator_function(guard, schema, ref=schema.pop("ref", None))


def _find_limit(schema: Schema) -> SizeLimit | None:
    return SizeLimit(schema["max_length"]) if "max_length" in schema else schema.get("metadata", {}).get(LIMIT_KEY)


def _check_length(types: tuple[type, ...], limit: SizeLimit, value: Any) -> Any:
    if type(value) not in types:
        return value
    if limit.unit == "bytes":
        keys = map(str, value) if isinstance(value, dict) else ()
        if len(value) > limit.maximum or sum(map(len, keys)) > limit.maximum:
            raise ValueError(f"must be at most {limit.maximum} bytes")
    elif len(value) > limit.maximum:
        context = {"field_type": "Collection", "max_length": limit.maximum, "actual_length": len(value)}
        raise PydanticKnownError("too_long", context)
    return value


def _field_names(schema: Schema) -> list[str]:
    aliases = (field.get("validation_alias") for field in schema["fields"].values())
    return sorted({*schema["fields"], *(alias for alias in aliases if isinstance(alias, str))})


def _with_few_unknown_fields(known: list[str], value: Any) -> Any:
    """Drop the later unknown fields of an object that the earlier ones already make invalid."""
    count = len(known) + MAX_UNKNOWN_FIELDS
    if not isinstance(value, dict) or len(value) <= count:
        return value
    return dict(islice(value.items(), count)) | {name: value[name] for name in known if name in value}
