"""A route that a release removes is served until its rollout has succeeded, since the old version may have to return.

Its requests are neither checked nor judged: the new version need not know the host, the path or even the port.
"""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.traffic import list_overlapping
from rmctl.resources.kinds.bundle import Bundle, Rollout
from rmctl.resources.kinds.route import Route


def read_displaced(bundle: Bundle, own: Sequence[Route], reader: FleetReader) -> frozenset[str]:
    """Return the names of the removed routes that are in the way of a route which some spec still has."""
    claimed = {route.claim: route for _, route in bundle.spec.routes()}

    def is_displaced(route: Route) -> bool:
        others = list_overlapping(reader, route.spec)
        if any(other.project != route.project for other in others):
            return True
        neighbors = (*claimed.values(), *(other.spec for other in others if other.owner != bundle.uid))
        settings = route.spec.host_settings
        return any(other.entrance == route.spec.entrance and other.host_settings != settings for other in neighbors)

    return frozenset(route.name for route in own if route.spec.claim not in claimed and is_displaced(route))


def is_retiring(route: Route, before: Rollout, after: Rollout) -> bool:
    """Take a route that the spec no longer has. Removing one with no change to the jobs takes effect immediately."""
    return after.is_active and (route.spec.is_retiring or (after.cause is not None and after.target != before.target))
