"""Placement of jobs on nodes: pure functions over a view of the fleet."""

from rmctl.placement.amounts import NOTHING, Amounts
from rmctl.placement.claims import Granted, claim_for
from rmctl.placement.devices.matching import Ask
from rmctl.placement.devices.topology import WHOLE, DeviceView, NodeDevices, node_devices
from rmctl.placement.errors import InvalidRequest, PlacementError
from rmctl.placement.filters import Rejection
from rmctl.placement.fleet import FleetView
from rmctl.placement.node import Claim, NodeView, Spare, in_order
from rmctl.placement.planner import plan
from rmctl.placement.policy import LEXICOGRAPHIC, WEIGHTED, PoolPolicy, Ranking, Shape, TierPolicy, ranking_from
from rmctl.placement.request import (
    CONTAINER,
    PROCESS,
    Forbid,
    Request,
    capability_labels,
    driver_label,
    permission_label,
    spoken,
)
from rmctl.placement.result import Outcome, Placed, Plan, Provision, Ranked, TierOutcome, Unschedulable
from rmctl.placement.search.search import place

__all__ = [
    "CONTAINER",
    "LEXICOGRAPHIC",
    "NOTHING",
    "PROCESS",
    "WEIGHTED",
    "WHOLE",
    "Amounts",
    "Ask",
    "Claim",
    "DeviceView",
    "FleetView",
    "Forbid",
    "Granted",
    "InvalidRequest",
    "NodeDevices",
    "NodeView",
    "Outcome",
    "Placed",
    "PlacementError",
    "Plan",
    "PoolPolicy",
    "Provision",
    "Ranked",
    "Ranking",
    "Rejection",
    "Request",
    "Shape",
    "Spare",
    "TierOutcome",
    "TierPolicy",
    "Unschedulable",
    "capability_labels",
    "claim_for",
    "driver_label",
    "in_order",
    "node_devices",
    "permission_label",
    "place",
    "plan",
    "ranking_from",
    "spoken",
]
