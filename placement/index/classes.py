"""Equivalence classes of nodes, and the bucket keys within a class."""

from __future__ import annotations

from enum import Enum

from rmctl.placement.amounts import ResourceVector
from rmctl.placement.node import NodeView

BucketKey = tuple[str, ResourceVector, ResourceVector, int]
"""A tuple of rejection reason, capacity, usage and topology score.

A non-empty reason rejects the node even if it has enough capacity. The cause may be the request's own claim, so nodes
with such a claim are checked individually. Amounts that are not requested are 0.
"""


class Occupancy(Enum):
    """A node's occupancy: empty, shared between jobs, or held exclusively."""

    EMPTY = 0
    SHARED = 1
    HELD = 2


class NodeClass:
    """A set of nodes that differ only in name, amounts and ports.

    `exemplar` carries their shared properties, without a name, claims or labels. `matched` lists the label requirements
    that the nodes satisfy, out of all those seen in requests so far.
    """

    __slots__ = ("exemplar", "matched", "state")

    def __init__(self, exemplar: NodeView, matched: frozenset[tuple[str, str]], state: Occupancy) -> None:
        self.exemplar = exemplar
        self.matched = matched
        self.state = state
