"""Finds the collections in a model by introspection, and builds documents around them."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import combinations, product
from types import UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

from pydantic import BaseModel, TypeAdapter, ValidationError

NUMBER = "10001"
"""Replaced in each copy of a sample, so that a collection's items differ."""
SCALARS = (
    *(text.replace("#", NUMBER) for text in ("a#", "/a#", "#/tcp", "a#.example.com", "net.a#", "a#/primary/a")),
    *("192.0.2.1", "https://example.com", "latest", "NET_ADMIN", "nofile", "* * * * *", "2030-01-01T00:00:00Z", ""),
    *("0123abcd", 1, 1024, True),
)
"""Extend this if a new type accepts none of them."""
_model_samples: dict[type[BaseModel], list[Any]] = {}


class Slot(NamedTuple):
    """A place for a list, a map or an object. `embed` returns the whole document, with its argument in that place."""

    path: str
    annotation: Any
    embed: Callable[[Any], Any]


def find_slots(annotation: Any, path: str, embed: Callable[[Any], Any] = lambda value: value) -> Iterator[Slot]:
    for option in _options(annotation):
        if is_model(option):
            yield Slot(path, option, embed)
            base = next(iter(samples(option)), {})
            for name, inner in _fields(option).items():
                yield from find_slots(inner, f"{path}.{name}", lambda v, k=name, base=base: embed(base | {k: v}))
        elif _is_a(option, Mapping):
            yield Slot(path, option, embed)
            key = samples(get_args(option)[0])[0]
            yield from find_slots(get_args(option)[1], f"{path}.{key}", lambda value, key=key: embed({key: value}))
        elif _is_a(option, Collection):
            yield Slot(path, option, embed)
            yield from find_slots(get_args(option)[0], f"{path}[0]", lambda value: embed([value]))


def samples(annotation: Any) -> list[Any]:
    """Return small valid values. A collection has one item."""
    adapter = TypeAdapter(annotation)
    return [value for option in _options(annotation) for value in _candidates(option) if _is_valid(adapter, value)]


def repeated(sample: Any, count: int) -> Any:
    """Return a collection with numbered copies of the sample's only item."""
    text = json.dumps(sample)
    items = (text[1:-1].replace(NUMBER, str(int(NUMBER) + at)) for at in range(count))
    return json.loads(text[0] + ",".join(items) + text[-1])


def is_model(annotation: Any) -> bool:
    return get_origin(annotation) is None and isinstance(annotation, type) and issubclass(annotation, BaseModel)


def _candidates(option: Any) -> Collection[Any]:
    if is_model(option):
        if option not in _model_samples:
            adapter = TypeAdapter(option)
            _model_samples[option] = next(([each] for each in _documents(option) if _is_valid(adapter, each)), [])
        return _model_samples[option]
    if _is_a(option, Mapping):
        return [{key: value} for key, value in product(*map(samples, get_args(option)))]
    if _is_a(option, Collection):
        return [[item] for item in samples(get_args(option)[0])]
    return get_args(option) if get_origin(option) is Literal else SCALARS


def _documents(model: type[BaseModel]) -> Iterator[dict[str, Any]]:
    """Yield the required fields, and then also each one or two others, for rules such as "one of host and listen"."""
    fields = _fields(model)
    required = [field.alias or name for name, field in model.model_fields.items() if field.is_required()]
    for count in range(3):
        for others in combinations([name for name in fields if name not in required], count):
            names = [*required, *others]
            for values in product(*(samples(fields[name])[:2] for name in names)):
                yield dict(zip(names, values, strict=True))


def _fields(model: type[BaseModel]) -> dict[str, Any]:
    return {field.alias or name: field.rebuild_annotation() for name, field in model.model_fields.items()}


def _options(annotation: Any) -> Iterator[Any]:
    if get_origin(annotation) is Annotated:
        yield from _options(get_args(annotation)[0])
    elif get_origin(annotation) in (Union, UnionType):
        for member in get_args(annotation):
            yield from _options(member)
    elif annotation is not type(None):
        yield annotation


def _is_a(annotation: Any, base: type) -> bool:
    origin = get_origin(annotation)
    return isinstance(origin, type) and issubclass(origin, base)


def _is_valid(adapter: TypeAdapter[Any], value: Any) -> bool:
    try:
        adapter.validate_python(value)
    except ValidationError:
        return False
    return True
