"""The placement plugin interface, and the read-only views passed to plugin rules."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from types import MappingProxyType

from rmctl.placement.devices.topology import NodeDevices, Topology
from rmctl.placement.node import NodeView
from rmctl.placement.plugins.sandbox import PluginFailed, as_picks, as_reason, as_score, call_sandboxed
from rmctl.placement.request import Request

FilterRule = Callable[[Request, NodeView], object]
"""Returns None or True to accept the node, or a string with the reason for rejecting it."""
ScoreRule = Callable[[Request, NodeView], object]
"""Returns a score from 0 to 1, where higher is better. Out-of-range values are clamped, and NaN counts as 0."""
PickRule = Callable[[Request, NodeView, Sequence[str], int], object]
"""Picks devices. It receives the candidate ids and the exact number to choose, and returns the chosen ids."""
AdmitRule = Callable[[Request], object]
"""Returns None or True to admit the request, or a string with the reason for rejecting it."""


@dataclass(frozen=True, slots=True)
class Scorer:
    id: str
    score: ScoreRule
    weight: float = 1.0


@dataclass(frozen=True, slots=True, eq=False)
class Plugin:
    """A set of rules. `filters` is keyed by id and runs in order; `pickers` is keyed by device class.

    Rules receive read-only values.
    """

    id: str
    filters: Mapping[str, FilterRule] = field(default_factory=dict)
    scorers: tuple[Scorer, ...] = ()
    pickers: Mapping[str, PickRule] = field(default_factory=dict)
    admit: AdmitRule | None = None


class PluginRun:
    """Plugin state for a single plan. Results are cached, so each rule is called once per node."""

    def __init__(self, plugins: Sequence[Plugin]) -> None:
        self.filters = tuple((name, rule) for plugin in plugins for name, rule in plugin.filters.items())
        self.scorers = {scorer.id: scorer for plugin in plugins for scorer in plugin.scorers}
        self.pickers = {kind: rule for plugin in reversed(plugins) for kind, rule in plugin.pickers.items()}
        self.admits = tuple((plugin.id, plugin.admit) for plugin in plugins if plugin.admit is not None)
        self._rejections: dict[str, tuple[str, str] | None] = {}
        self._scores: dict[tuple[str, str], int] = {}
        self._picks: dict[tuple[str, str, tuple[str, ...], int], tuple[str, ...] | PluginFailed] = {}
        self._request_cache: tuple[Request, Request] | None = None
        self._node_cache: tuple[NodeView, NodeView] | None = None

    def clear_cache(self) -> None:
        """Clear all cached results, because nodes may have changed."""
        self._rejections.clear()
        self._scores.clear()
        self._picks.clear()

    def admission_error(self, request: Request) -> str | None:
        for name, rule in self.admits:
            try:
                reason = call_sandboxed(as_reason, rule, self._request(request))
            except PluginFailed as error:
                reason = str(error)
            if reason is not None:
                return f"{name}: {reason}"
        return None

    def rejection(self, request: Request, node: NodeView) -> tuple[str, str] | None:
        """Return the id and reason of the first filter that rejects the node, or of the first scorer that fails."""
        if node.name not in self._rejections:
            self._rejections[node.name] = self._first_rejection(request, node)
        return self._rejections[node.name]

    def _first_rejection(self, request: Request, node: NodeView) -> tuple[str, str] | None:
        for name, rule in self.filters:
            try:
                reason = call_sandboxed(as_reason, rule, self._request(request), self._node(node))
            except PluginFailed as error:
                reason = str(error)
            if reason is not None:
                return name, reason
        for name in self.scorers:
            try:
                self.score(name, request, node)
            except PluginFailed as error:
                return name, str(error)
        return None

    def score(self, name: str, request: Request, node: NodeView) -> int:
        """Return the score as an integer from 0 to SCALE. Raises PluginFailed."""
        key = name, node.name
        if key not in self._scores:
            rule = self.scorers[name].score
            self._scores[key] = call_sandboxed(as_score, rule, self._request(request), self._node(node))
        return self._scores[key]

    def pick(
        self, kind: str, request: Request, node: NodeView, candidates: Sequence[str], count: int
    ) -> tuple[str, ...]:
        """Run the picker for this device class, and return the ids that it chose, sorted. Raises PluginFailed."""
        key = kind, node.name, tuple(candidates), count
        if key not in self._picks:
            self._picks[key] = self._run_picker(kind, request, node, tuple(candidates), count)
        result = self._picks[key]
        if isinstance(result, PluginFailed):
            raise result
        return result

    def _run_picker(
        self, kind: str, request: Request, node: NodeView, candidates: tuple[str, ...], count: int
    ) -> tuple[str, ...] | PluginFailed:
        rule = self.pickers[kind]
        try:
            return call_sandboxed(
                partial(as_picks, candidates, count), rule, self._request(request), self._node(node), candidates, count
            )
        except PluginFailed as error:
            return error

    def _request(self, request: Request) -> Request:
        if self._request_cache is None or self._request_cache[0] is not request:
            self._request_cache = request, read_only_request(request)
        return self._request_cache[1]

    def _node(self, node: NodeView) -> NodeView:
        if self._node_cache is None or self._node_cache[0] is not node:
            self._node_cache = node, read_only_node(node)
        return self._node_cache[1]


def read_only_request(request: Request) -> Request:
    return replace(request, labels=MappingProxyType(request.labels), excluded=MappingProxyType(request.excluded))


def read_only_node(node: NodeView) -> NodeView:
    return node.like(
        labels=MappingProxyType(node.labels),
        claims=MappingProxyType(node.claims),
        board=None if node.board is None else _read_only_devices(node.board),
        seen=None,
    )


def _read_only_devices(node_devices: NodeDevices) -> NodeDevices:
    memo = node_devices.layout.memo
    topology: Topology | None = memo.get("sealed")
    if topology is None:
        topology = memo["sealed"] = _read_only_topology(node_devices.layout)
    return replace(node_devices, layout=topology)


def _read_only_topology(layout: Topology) -> Topology:
    attributes = tuple(map(MappingProxyType, layout.attributes))
    return replace(layout, attributes=attributes, by_kind=MappingProxyType(layout.by_kind), memo={})
