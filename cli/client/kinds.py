"""Resolves a word on the command line to a kind, built in or discovered from the server."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from rmctl.cli.errors import ServerRefused, UnknownKind
from rmctl.resources.names import BUILT_IN_KINDS, BUILT_IN_PREFIX, CUSTOM_PREFIX, RESERVED_KINDS, built_in_kind
from rmctl.resources.names import KindName as KindName  # noqa: PLC0414 - re-exported

if TYPE_CHECKING:
    from rmctl.cli.client.http import Client

TYPO = 0.7
"""From this likeness on a word counts as a misspelt kind, and not as the name of a bundle."""
EVERYTHING = ("resources", "resource", "all")
KINDS = BUILT_IN_KINDS
POOL, NODE, DRAIN, MIGRATION = map(built_in_kind, ("pool", "node", "drain", "migration"))
BUNDLE, JOB, RESERVATION, TEMPLATE = map(built_in_kind, ("bundle", "job", "reservation", "template"))


def find_kind(word: str, kinds: Iterable[KindName] = KINDS) -> KindName | None:
    """The kind behind a singular, plural or short name, in any case."""
    lower = word.lower()
    return next((kind for kind in kinds if lower in (kind.name, kind.plural, *kind.short)), None)


def kind_named(word: str, client: Client) -> KindName:
    """Like `find_kind`, but the server's custom kinds count too, and shadow newer built-in ones. Raises UnknownKind."""
    built_in = find_kind(word)
    if built_in is not None and built_in.name in RESERVED_KINDS:
        return built_in
    try:
        served = discovered(client)
    except ServerRefused:
        if built_in is None:
            raise
        return built_in
    custom = find_kind(word, (kind for kind in served if kind not in KINDS))
    found = custom or built_in or find_kind(word.lower().removeprefix(BUILT_IN_PREFIX))
    if found is not None:
        return found
    from difflib import get_close_matches

    from rmctl.cli import equivalents

    lower = word.lower()
    if lower in equivalents.KINDS:
        raise UnknownKind(word, hint=equivalents.KINDS[lower])
    names = [name for kind in (*KINDS, *served) for name in (kind.name, kind.plural)]
    raise UnknownKind(word, next(iter(get_close_matches(lower, names, n=1, cutoff=TYPO)), ""))


def discovered(client: Client) -> list[KindName]:
    """All kinds of the server by their stored names. A kind that shadows another has its names as short names."""
    served = {kind.name: kind for kind in _listed(client)}
    for kind in KINDS:
        custom = served.get(CUSTOM_PREFIX + kind.name)
        prefixed = BUILT_IN_PREFIX + kind.name
        if custom is not None and prefixed in served:
            del served[prefixed]
            served |= {kind.name: kind, custom.name: custom._replace(short=(kind.name, kind.plural))}
        elif kind.name in served:
            served[kind.name] = kind
    return list(served.values())


def _listed(client: Client) -> list[KindName]:
    listed = client.get("/apis/rmctl/v1").get("resources", [])
    return [
        KindName(
            name=str(entry.get("singularName") or entry.get("kind") or entry["name"]),
            plural=str(entry["name"]),
            short=tuple(map(str, entry.get("shortNames", ()))),
            namespaced=bool(entry.get("namespaced", True)),
        )
        for entry in listed
        if "/" not in str(entry.get("name", "/"))
    ]
