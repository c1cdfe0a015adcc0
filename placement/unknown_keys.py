"""Finds selector keys that nothing in a pool has, so that a misspelling does not look like a lack of capacity."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from rmctl.placement.devices.matching import aliases_of
from rmctl.placement.devices.selection import bits
from rmctl.placement.node import NodeView
from rmctl.placement.request import Request
from rmctl.resources.names import NODE_NAME
from rmctl.resources.selectors import Expression
from rmctl.resources.suggestions import closest, did_you_mean


def unknown_key_clause(request: Request, nodes: Collection[NodeView]) -> str:
    """Name the first required key that no device or node has, and the nearest one that exists. Empty if none."""
    if key := _find_unknown(request.selector_in_force, {NODE_NAME}, nodes):
        return f'; no node in the pool has the label "{key}"{_suggest(key, {NODE_NAME}, nodes)}'
    for ask in request.want.asks if request.want else ():
        devices = list(_device_keys(ask.kind, nodes)) if ask.selector.expressions else []
        known = set[str]().union(*devices)
        if devices and (key := _find_unknown(ask.selector.expressions, known, nodes)):
            return f'; no {ask.kind} or node in the pool has the key "{key}"{_suggest(key, known, nodes)}'
    return ""


def _find_unknown(expressions: Iterable[Expression], known: set[str], nodes: Collection[NodeView]) -> str | None:
    for expression in expressions:
        if expression.key in known or expression.holds(None):
            continue
        if all(node.label(expression.key) is None for node in nodes):
            return expression.key
    return None


def _suggest(key: str, known: set[str], nodes: Collection[NodeView]) -> str:
    keys = known.union(*[node.labels for node in nodes])
    spellings = {each.lower(): each for each in sorted(keys - {key})}
    cutoff = 0.85 if "/" in key else 0.6  # a common prefix makes any two keys look alike
    nearest = closest(key.lower(), spellings, cutoff)
    return did_you_mean(nearest and spellings[nearest])


def _device_keys(kind: str, nodes: Collection[NodeView]) -> Iterator[set[str]]:
    """Yield the keys of each device of this class, once for all nodes with the same hardware."""
    for layout in {node.board.layout for node in nodes if node.board is not None}:
        for index in bits(layout.by_kind.get(kind, 0)):
            yield {*layout.attributes[index], *aliases_of(layout.attributes[index], layout.numa[index])}
