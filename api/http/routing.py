"""Finds a request's route without trying every pattern."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from starlette.routing import Match, Route
from starlette.types import ASGIApp, Receive, Scope, Send

Positions = tuple[int, ...]
Segments = tuple[str, ...]


class RouteIndex:
    """Passes a request to the first route that matches it, or else to `router`, which rejects or redirects it.

    Routes are indexed by their literal path segments, so no parameter may span several segments.
    """

    def __init__(self, routes: Sequence[Route], router: ASGIApp) -> None:
        self._routes = routes
        self._router = router
        self._by_length: dict[int, dict[Positions, dict[Segments, list[int]]]] = defaultdict(dict)
        for number, route in enumerate(routes):
            assert ":path}" not in route.path, route.path
            segments = route.path.split("/")
            positions = tuple(position for position, segment in enumerate(segments) if "{" not in segment)
            by_literals = self._by_length[len(segments)].setdefault(positions, {})
            by_literals.setdefault(tuple(segments[position] for position in positions), []).append(number)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        for route in self.list_candidates(scope.get("path", "")):
            match, route_scope = route.matches(scope)
            if match is Match.FULL:
                scope.update(route_scope, route=route)
                await route.handle(scope, receive, send)
                return
        await self._router(scope, receive, send)

    def list_candidates(self, path: str) -> list[Route]:
        """Return the routes whose literal segments match the path, in their original order."""
        segments = path.split("/")
        numbers: list[int] = []
        for positions, by_literals in self._by_length.get(len(segments), {}).items():
            numbers += by_literals.get(tuple(map(segments.__getitem__, positions)), ())
        return [self._routes[number] for number in sorted(numbers)]
