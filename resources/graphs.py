"""Reachability in a directed graph."""

from __future__ import annotations

from collections.abc import Iterable, Mapping


def reachable(graph: Mapping[str, Iterable[str]], start: str) -> set[str]:
    """Return `start`, and every name that a path leads to from it. The graph may have cycles."""
    seen, unvisited = {start}, [start]
    while unvisited:
        new = set(graph.get(unvisited.pop(), ())) - seen
        seen |= new
        unvisited += new
    return seen
