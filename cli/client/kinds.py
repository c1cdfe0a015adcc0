"""Resolves a command-line argument to a built-in kind, or to a kind discovered from the server."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from rmctl.cli.errors import ApiStatusError, MisnamedKind, UnknownKind
from rmctl.resources.names import BUILT_IN_KINDS, BUILT_IN_PREFIX, CUSTOM_PREFIX, RESERVED_KINDS, built_in_kind
from rmctl.resources.names import KindName as KindName  # noqa: PLC0414 - re-exported
from rmctl.resources.version import is_older

if TYPE_CHECKING:
    from rmctl.cli.client.transport.http import ApiClient

DISCOVERY = "/apis/rmctl/v1"
TYPO_SIMILARITY = 0.7
"""Minimum similarity for an argument to be treated as a misspelled kind rather than a bundle name."""
SERVERS = ("servers", "server")
ALL_KINDS_ALIASES = ("resources", "resource", "all")
KINDS = BUILT_IN_KINDS
POOL, NODE, DRAIN, MIGRATION = map(built_in_kind, ("pool", "node", "drain", "migration"))
BUNDLE, JOB, RESERVATION, TEMPLATE, VOLUME = map(built_in_kind, ("bundle", "job", "reservation", "template", "volume"))
EDGE, ROUTE = map(built_in_kind, ("edge", "route"))


def find_kind(word: str, kinds: Iterable[KindName] = KINDS) -> KindName | None:
    """Look up a kind by its singular, plural or short name, ignoring case."""
    lower = word.lower()
    return next((kind for kind in kinds if lower in (kind.name, kind.plural, *kind.short)), None)


def is_newer_kind(word: str) -> bool:
    """Return True for the name of a kind that an earlier release accepted as a bundle's name in `BUNDLE/JOB`."""
    kind = find_kind(word)
    return kind is not None and is_older("0.2.0", kind.since)


def resolve_kind(word: str, client: ApiClient) -> KindName:
    """Like `find_kind`, but also search the server's custom kinds. Raises UnknownKind.

    A custom kind shadows a built-in kind of the same name, unless that name is reserved.
    """
    built_in = find_kind(word)
    if built_in is not None and built_in.name in RESERVED_KINDS:
        return built_in
    try:
        discovery = client.get(DISCOVERY)
    except ApiStatusError:
        if built_in is None:
            raise
        return built_in
    served = _served_kinds(discovery)
    custom = find_kind(word, (kind for kind in served if kind not in KINDS))
    resolved = custom or built_in or find_kind(word.lower().removeprefix(BUILT_IN_PREFIX))
    if resolved is not None:
        return resolved
    from rmctl.cli import equivalents
    from rmctl.resources.suggestions import closest

    lower = word.lower()
    for misnamed in discovery.get("misnamedKinds", ()):
        if lower in misnamed["names"]:
            raise MisnamedKind(word, hint=misnamed["hint"])
    if lower in equivalents.KINDS:
        raise UnknownKind(word, hint=equivalents.KINDS[lower])
    names = [name for kind in (*KINDS, *served) for name in (kind.name, kind.plural)]
    raise UnknownKind(word, closest(lower, names, TYPO_SIMILARITY) or "")


def discover_kinds(client: ApiClient) -> list[KindName]:
    return _served_kinds(client.get(DISCOVERY))


def _served_kinds(discovery: dict[str, Any]) -> list[KindName]:
    """Return the server's kinds under their stored names.

    A custom kind that shadows a built-in kind gets the built-in kind's names as its short names.
    """
    served = {kind.name: kind for kind in _parse_api_resources(discovery)}
    for kind in KINDS:
        custom = served.get(CUSTOM_PREFIX + kind.name)
        prefixed = BUILT_IN_PREFIX + kind.name
        if custom is not None and prefixed in served:
            del served[prefixed]
            served |= {kind.name: kind, custom.name: custom._replace(short=(kind.name, kind.plural))}
        elif kind.name in served:
            served[kind.name] = kind
    return list(served.values())


def _parse_api_resources(discovery: dict[str, Any]) -> list[KindName]:
    entries = discovery.get("resources", [])
    return [
        KindName(
            name=str(entry.get("singularName") or entry.get("kind") or entry["name"]),
            plural=str(entry["name"]),
            short=tuple(map(str, entry.get("shortNames", ()))),
            namespaced=bool(entry.get("namespaced", True)),
        )
        for entry in entries
        if "/" not in str(entry.get("name", "/"))
    ]
