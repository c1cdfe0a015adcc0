"""Lets new routes share the reloads of a large routing table.

A table is built, stored, rendered and sent as a whole, and each new route changes it several times: when it gets its
certificate, and when its jobs are placed and become ready. Sending every change makes a large apply quadratic.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from rmctl.controllers.runtime.reader import Reader
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.kinds.route import Route
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

NEW_ROUTE_SECONDS = 60.0
MAX_ROUTES_WITHOUT_DEBOUNCE = 20
DEBOUNCE_SECONDS = 1.0
MAX_WAIT_SECONDS = 5.0
"""How long after the previous table a proxy gets the next one, while new routes are still being set up."""
SETUP_FIELDS = ("backends", "unready", "certificate")


def is_new(route: Route, now: float) -> bool:
    return abs(now - route.created_at) < NEW_ROUTE_SECONDS


def debounce_seconds(tx: Tx, _key: Ref) -> float:
    return DEBOUNCE_SECONDS if resources.peek_count(tx, "route") > MAX_ROUTES_WITHOUT_DEBOUNCE else 0.0


def list_new_hosts(reader: Reader) -> list[Route]:
    return [route for route in reader.list_all(Route) if route.spec.host and is_new(route, reader.now)]


def can_wait(sent: Document, table: Document, new: Sequence[Route]) -> bool:
    """Return True if a large table is about to change again, and only adds to new routes since it was sent."""
    if len(table["routes"]) <= MAX_ROUTES_WITHOUT_DEBOUNCE or not any(map(_is_being_set_up, new)):
        return False
    names = {route.name for route in new} & table["routes"].keys()
    if _without_routes(sent, names) != _without_routes(table, names):
        return False
    return all(_only_adds(entry, table["routes"][name]) for name, entry in sent["routes"].items() if name in names)


def _is_being_set_up(route: Route) -> bool:
    lacks_certificate = route.spec.has_tls and route.status.certificate is None
    return lacks_certificate or (route.spec.forwards_http and not route.spec.is_ready)


def _without_routes(table: Document, names: Collection[str]) -> Document:
    rest = without(table, "revision")
    rest["routes"] = {name: entry for name, entry in table["routes"].items() if name not in names}
    if "log" in table:
        rest["log"] = _without_routes(table["log"], names)
    return rest


def _only_adds(before: Document, after: Document) -> bool:
    has_same_settings = without(before, *SETUP_FIELDS) == without(after, *SETUP_FIELDS)
    return has_same_settings and _ready_backends(before) <= _ready_backends(after)


def _ready_backends(entry: Document) -> set[str]:
    return set() if "unready" in entry else set(entry["backends"])
