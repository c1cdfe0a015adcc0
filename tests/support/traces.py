"""Traces a single placement."""

from __future__ import annotations

from rmctl.placement import FleetView, PoolPolicy, Request
from rmctl.placement.explain.trace import Trace, trace_of
from rmctl.placement.planner import Seed, plan


def trace(request: Request, fleet: FleetView, policy: PoolPolicy, *, seed: Seed = None) -> Trace:
    return trace_of(plan(request, fleet, policy, seed=seed), request, fleet, policy)
