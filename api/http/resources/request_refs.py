"""Parses a request body that names several resources: `{"resources": [{"kind", "name", "project"}], "dryRun"}`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from rmctl.api.http.envelope import DEFAULT_PROJECT, printable, quoted
from rmctl.api.http.problems import bad_request
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref, label_problem
from rmctl.resources.registry import kind_named

KEYS = ("resources", "dryRun")
REF_KEYS = ("kind", "name", "project")
MAX_NAME_LENGTH = 253


class RequestItem(NamedTuple):
    """One item of the list. `path` locates it in error messages, as in `resources[0]`."""

    ref: Ref
    fields: Document
    path: str


def read(
    body: Any, extra_keys: Sequence[str], limit: int, resolve_kind: Callable[[str], str] = str
) -> tuple[list[RequestItem], bool]:
    """Return (entries, dry-run flag). The caller validates the values of `extra_keys`. Raises a 400 problem."""
    _check_keys(body, KEYS, "")
    items = body.get("resources")
    if not isinstance(items, list) or not 0 < len(items) <= limit:
        raise bad_request(f"resources: expected a list of 1 to {limit} objects")
    dry_run = body.get("dryRun") or False
    if not isinstance(dry_run, bool):
        raise bad_request("dryRun: expected true or false")
    keys = (*REF_KEYS, *extra_keys)
    return [_read_entry(item, f"resources[{index}]", keys, resolve_kind) for index, item in enumerate(items)], dry_run


def _read_entry(item: Any, path: str, keys: Sequence[str], resolve_kind: Callable[[str], str]) -> RequestItem:
    _check_keys(item, keys, f"{path}: ")
    for key in ("kind", "name"):
        if not isinstance(item.get(key), str) or not item[key]:
            raise bad_request(f"{path}.{key}: expected a string")
    kind = kind_named(resolve_kind(item["kind"]))
    if kind is None:
        raise bad_request(f"{path}.kind: unknown kind {quoted(item['kind'])}")
    project = item.get("project") or DEFAULT_PROJECT
    if not isinstance(project, str):
        raise bad_request(f"{path}.project: expected a string")
    if problem := label_problem(project):
        raise bad_request(f"{path}.project: {quoted(project)} is invalid: {problem}")
    ref = Ref(kind.name, printable(item["name"], MAX_NAME_LENGTH), project if kind.namespaced else "")
    return RequestItem(ref, item, path)


def _check_keys(body: Any, allowed: Sequence[str], path: str) -> None:
    if not isinstance(body, dict):
        raise bad_request(f"{path}expected an object with {', '.join(allowed)}")
    unknown = next((key for key in body if key not in allowed), None)
    if unknown is not None:
        raise bad_request(f"{path}unknown field {printable(unknown)}; expected {', '.join(allowed)}")
