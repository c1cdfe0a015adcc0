"""Finds the keys of a service's `x-rmctl` that are not job fields."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

from rmctl.cli.compose.nodes import Mapping, Node, Sequence, entries_of, plain
from rmctl.cli.compose.translation.setting import Setting
from rmctl.resources.documents.text import join_path
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.validation import without_unknown_fields


class UnknownKey(NamedTuple):
    setting: Setting
    problem: str


def split_unknown_keys(overrides: Setting) -> tuple[Setting, list[UnknownKey]]:
    """Return a mapping without its unknown keys, at any depth, and those keys."""
    document = plain(overrides.node)
    files = document.pop("files", None)  # the model does not know `from`, which the client resolves later
    known, errors = without_unknown_fields(JobEntry, document, by_name=False)
    removed: dict[str, Setting] = {}
    node = _pruned(overrides, known | {"files": files}, "spec", removed)
    problems = {error.path: error.message.replace(f" {error.path}", "") for error in errors}  # a finding has its path
    unknown = [UnknownKey(setting, problems.get(path, "unknown field")) for path, setting in removed.items()]
    return replace(overrides, node=node), unknown


def _pruned(setting: Setting, known: Any, path: str, removed: dict[str, Setting]) -> Node:
    """Return the part of a setting that `known` has too, and add the rest to `removed`, by field path."""
    if isinstance(setting.node, Sequence):
        items = (_pruned(item, known[at], join_path(path, at), removed) for at, item in enumerate(setting.children))
        return replace(setting.node, items=tuple(items))
    if not isinstance(setting.node, Mapping):
        return setting.node
    entries = {}
    for child in setting.children:
        if child.key not in known:
            removed[join_path(path, child.key)] = child
            continue
        node = _pruned(child, known[child.key], join_path(path, child.key), removed)
        had_only_unknown_keys = entries_of(child.node) and not entries_of(node)
        if not had_only_unknown_keys:  # even an empty mapping would change the job
            entries[child.key] = node
    return replace(setting.node, entries=entries)
