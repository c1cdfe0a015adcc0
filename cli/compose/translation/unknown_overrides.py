"""Finds the keys of a service's `x-rmctl` that are not job fields.

It follows the model's types instead of validating, because `x-rmctl` is only a part of a job, and may be invalid too.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from types import UnionType
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin

from pydantic import BaseModel

from rmctl.cli.compose.nodes import Mapping, Node, Sequence, entries_of
from rmctl.cli.compose.translation.setting import Setting
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.job_fields.files import FileSource
from rmctl.resources.suggestions import closest, did_you_mean


class UnknownKey(NamedTuple):
    setting: Setting
    model: type[BaseModel]

    def describe(self) -> str:
        return f"unknown field{did_you_mean(closest(self.setting.key, _annotations_by_key(self.model)))}"


def split_unknown_keys(overrides: Setting) -> tuple[Setting, list[UnknownKey]]:
    """Return a mapping without its unknown keys, at any depth, and those keys."""
    unknown: list[UnknownKey] = []
    return replace(overrides, node=_known_part(overrides, JobEntry, unknown)), unknown


def _known_part(setting: Setting, annotation: Any, unknown: list[UnknownKey]) -> Node:
    """A value of the wrong type is left for validation. So is a file, whose `from` the client resolves later."""
    for option in _alternatives(annotation):
        origin, arguments = get_origin(option), get_args(option)
        match setting.node:
            case Sequence() as node if origin is tuple:
                return replace(node, items=tuple(_known_part(item, arguments[0], unknown) for item in setting.children))
            case Mapping() as node if origin is dict:
                entries = {child.key: _known_part(child, arguments[1], unknown) for child in setting.children}
                return replace(node, entries=entries)
            case Mapping() as node if hasattr(option, "model_fields") and option is not FileSource:
                return replace(node, entries=dict(_known_fields(setting, option, unknown)))
    return setting.node


def _alternatives(annotation: Any) -> Iterator[Any]:
    if get_origin(annotation) is Annotated:
        yield from _alternatives(get_args(annotation)[0])
    elif get_origin(annotation) in (Union, UnionType):
        for member in get_args(annotation):
            yield from _alternatives(member)
    else:
        yield annotation


def _known_fields(setting: Setting, model: type[BaseModel], unknown: list[UnknownKey]) -> Iterator[tuple[str, Node]]:
    annotations = _annotations_by_key(model)
    for child in setting.children:
        if child.key not in annotations:
            unknown.append(UnknownKey(child, model))
            continue
        node = _known_part(child, annotations[child.key], unknown)
        had_only_unknown_keys = entries_of(child.node) and not entries_of(node)
        if not had_only_unknown_keys:  # even an empty mapping would change the job
            yield child.key, node


@cache
def _annotations_by_key(model: type[BaseModel]) -> dict[str, Any]:
    return {field.alias or name: field.annotation for name, field in model.model_fields.items()}
