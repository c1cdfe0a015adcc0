"""Placement of jobs on nodes: pure functions over a view of the fleet."""

from rmctl.placement.amounts import Amounts
from rmctl.placement.claims import claim_for
from rmctl.placement.devices.matching import Ask
from rmctl.placement.devices.topology import WHOLE, Atom, NodeDevices, node_devices
from rmctl.placement.errors import InvalidRequest
from rmctl.placement.fleet import FleetView
from rmctl.placement.node import Claim, NodeView, Spare, in_order
from rmctl.placement.planner import plan
from rmctl.placement.policy import LEXICOGRAPHIC, WEIGHTED, PoolPolicy, Ranking, Shape, TierPolicy, ranking_from
from rmctl.placement.request import CONTAINER, Forbid, Request, capability_labels, driver_label
from rmctl.placement.result import Placed, Plan, Provision, Ranked, Unschedulable
from rmctl.placement.search.search import place

__all__ = [
    "CONTAINER",
    "LEXICOGRAPHIC",
    "WEIGHTED",
    "WHOLE",
    "Amounts",
    "Ask",
    "Atom",
    "Claim",
    "FleetView",
    "Forbid",
    "InvalidRequest",
    "NodeDevices",
    "NodeView",
    "Placed",
    "Plan",
    "PoolPolicy",
    "Provision",
    "Ranked",
    "Ranking",
    "Request",
    "Shape",
    "Spare",
    "TierPolicy",
    "Unschedulable",
    "capability_labels",
    "claim_for",
    "driver_label",
    "in_order",
    "node_devices",
    "place",
    "plan",
    "ranking_from",
]
