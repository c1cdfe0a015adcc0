"""Equivalence classes of nodes, and the bucket keys within a class."""

from __future__ import annotations

from enum import Enum

from rmctl.placement.amounts import ResourceVector
from rmctl.placement.node import NodeView
from rmctl.resources.selectors import Expression

LabelRequirement = tuple[str, str] | Expression
"""A required label and its value, or one requirement of a selector."""
BucketKey = tuple[str, ResourceVector, ResourceVector, int]
"""Identifies a bucket within a node class, as (rejection reason, capacity, usage, topology score).

Capacity and usage are 0 for resources that are not requested. A non-empty reason means that the bucket's nodes are
rejected even if they have enough capacity. That reason may not apply to a job that already has a claim on the node,
so a job's current nodes are checked individually.
"""


class Occupancy(Enum):
    """A node's occupancy: empty, shared between jobs, or held exclusively."""

    EMPTY = 0
    SHARED = 1
    HELD = 2


class NodeClass:
    """A set of nodes that placement treats alike, apart from their names, capacity, usage and ports.

    `exemplar` is a stand-in node that has their shared properties, but no name, claims or labels. `matched` holds the
    label requirements that these nodes satisfy, among those that requests have used so far.
    """

    __slots__ = ("exemplar", "matched", "state")

    def __init__(self, exemplar: NodeView, matched: frozenset[LabelRequirement], state: Occupancy) -> None:
        self.exemplar = exemplar
        self.matched = matched
        self.state = state
