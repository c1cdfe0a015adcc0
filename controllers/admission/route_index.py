"""The fleet's routes, indexed once per request, so that no route is compared with every other."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping
from functools import cached_property
from typing import NamedTuple

from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.route import RouteEntry, wildcard_of
from rmctl.resources.names import Ref


class OwnedRoute(NamedTuple):
    position: int
    """Decides which of several conflicts is reported."""
    bundle: Ref
    route: RouteEntry


class RouteIndex:
    """Each group holds only the first route per bundle or project, so a search skips at most one of its entries."""

    def __init__(self, bundles: Mapping[Ref, BundleSpec]) -> None:
        self.bundles = bundles
        self.claims: Counter[str] = Counter()
        self.file_texts: Counter[str] = Counter()
        self._by_claim: dict[tuple[str, str], dict[Ref, OwnedRoute]] = {}
        self._by_entrance: dict[str, dict[str, OwnedRoute]] = {}
        self._by_wildcard: dict[str, dict[str, OwnedRoute]] = {}
        self._by_settings: dict[tuple[str, str], dict[Hashable, dict[Ref, OwnedRoute]]] = {}
        self._without_loop: set[tuple[str, str, str]] = set()
        self._routes = [(ref, route) for ref, spec in bundles.items() for _, route in spec.routes()]
        for position, (ref, route) in enumerate(self._routes):
            self._add(OwnedRoute(position, ref, route))
        self.file_bytes = sum(len(text.encode()) for text in self.file_texts)

    def _add(self, owned: OwnedRoute) -> None:
        _, ref, route = owned
        self.claims[route.claim] += 1
        self.file_texts.update(route.file_texts)
        self._by_claim.setdefault((ref.project, route.claim), {}).setdefault(ref, owned)
        self._by_entrance.setdefault(route.entrance, {}).setdefault(ref.project, owned)
        if route.host:
            self._by_wildcard.setdefault(wildcard_of(route.host), {}).setdefault(ref.project, owned)
        groups = self._by_settings.setdefault((ref.project, route.entrance), {})
        groups.setdefault(tuple(route.host_settings.values()), {}).setdefault(ref, owned)

    def including(self, ref: Ref, spec: BundleSpec) -> RouteIndex:
        """Return the index with this spec's routes. A batch's index usually has them already."""
        if ref in self.bundles and list(self.bundles[ref].routes()) == list(spec.routes()):
            return self
        return RouteIndex({**self.bundles, ref: spec})

    def find_rival(self, ref: Ref, route: RouteEntry) -> OwnedRoute | None:
        """Return the first route that has the same claim in another bundle, or that overlaps it in another project."""
        overlapping = [self._by_entrance[route.entrance]]
        if route.host:
            by_host = self._by_wildcard if route.is_wildcard else self._by_entrance
            overlapping.append(by_host.get(wildcard_of(route.host), {}))
        rivals = [_first_except(group, ref.project) for group in overlapping]
        rivals.append(_first_except(self._by_claim[ref.project, route.claim], ref))
        return min(filter(None, rivals), default=None)

    def find_disagreement(self, ref: Ref, route: RouteEntry) -> OwnedRoute | None:
        """Return a route of the host with other settings. Within a bundle, only the later route gets the error."""
        settings = tuple(route.host_settings.values())
        groups = [group for key, group in self._by_settings[ref.project, route.entrance].items() if key != settings]
        position = self._by_claim[ref.project, route.claim][ref].position
        elsewhere = [other for group in groups if (other := _first_except(group, ref))]
        earlier = [group[ref] for group in groups if ref in group and group[ref].position < position]
        return min(elsewhere or earlier, default=None)

    def find_redirect_loop(self, project: str, start: RouteEntry) -> list[str]:
        """Follow a request for the route's path, and return its stops if it never reaches a job."""
        hosts, target, path = dict.fromkeys([start.entrance]), start.redirect, start.prefix
        while target is not None and (project, target, path) not in self._without_loop:
            if target in hosts:
                return [host + path for host in (*hosts, target)]
            hosts[target] = None
            route = self._find_route(project, target, path)
            target = route.redirect if route else None
        self._without_loop.update((project, host, path) for host in hosts)
        return []

    def _find_route(self, project: str, host: str, path: str) -> RouteEntry | None:
        """Match as the proxy does: the longest path wins, and a host with routes never falls back to a wildcard."""
        claim = (host if (project, host) in self._by_settings else wildcard_of(host)) + path
        while claim:
            if group := self._by_claim.get((project, claim)):
                return next(iter(group.values())).route
            claim = claim.rpartition("/")[0]
        return None

    def __eq__(self, other: object) -> bool:
        """A rehearsed write compares its index with the current one once per bundle, while it holds the write lock."""
        return isinstance(other, RouteIndex) and self._fingerprint == other._fingerprint

    def __hash__(self) -> int:
        return hash(self._fingerprint)

    @cached_property
    def _fingerprint(self) -> str:
        return fingerprint([(ref, route.model_dump_json()) for ref, route in self._routes])


def _first_except(group: Mapping[Ref, OwnedRoute] | Mapping[str, OwnedRoute], owner: Ref | str) -> OwnedRoute | None:
    return next((owned for key, owned in group.items() if key != owner), None)
