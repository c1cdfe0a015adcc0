"""Lets the holder of the edge's address close its connections before a planned move.

A proxy that is being stopped does so unasked, and its agent then gives up the address unless the proxy restarts. Any
other holder is asked to.
"""

from __future__ import annotations

import math

from rmctl.controllers.kinds.address.view import AddressView
from rmctl.controllers.runtime.builder import Builder
from rmctl.resources.kinds.address import Address, AddressStatus, ClosingHolder
from rmctl.resources.model import updated
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.effect_kinds import SET_RANK
from rmctl.resources.records.proxies import PROXY_DRAIN_SECONDS
from rmctl.store import effects

TIMEOUT_SECONDS = PROXY_DRAIN_SECONDS + 7.0
POLL_SECONDS = 1.0
State = Builder[AddressStatus]


def follow_closing(state: State, address: Address, view: AddressView) -> State:
    """Set `status.closing`, and cancel a command that is no longer awaited, which would cut connections in vain."""
    state = _advance(state, address, view)
    if awaited_holder(state.status) is not None:
        return state.requeue_at(state.now + POLL_SECONDS)
    pending = (each for each in view.effects if "closeSeconds" in each.request and not (each.final or each.cancelled))
    return state.adding(cancel=(each.key for each in pending))


def awaited_holder(status: AddressStatus) -> str | None:
    return None if status.closing is None or status.closing.is_over else status.closing.node


def _advance(state: State, address: Address, view: AddressView) -> State:
    node = _find_leaving_holder(state.status, address, view)
    if node is None:
        return state.with_status(closing=None)
    must_ask = node in view.reports and (view.user is None or state.status.obstacles.get(node) == "Drained")
    is_stopping = any(
        job.spec.job_name == node and (job.deleting or job.status.phase == "stopping") for job in view.jobs
    )
    closing = state.status.closing
    if closing is None or closing.node != node:
        if not (must_ask or is_stopping):
            return state.with_status(closing=None)
        closing = ClosingHolder(node=node, since=state.now)
    pending = next((each for each in view.effects if each.target == node and not each.final), None)
    seconds = min(max(view.evicted_at.get(node, math.inf) - state.now, 0.0), PROXY_DRAIN_SECONDS)
    has_closed = closing.is_requested and pending is None
    is_evicted = not seconds and pending is not None and pending.request.get("closeSeconds") == PROXY_DRAIN_SECONDS
    has_stopped = address.spec.aws is not None and not is_stopping  # no agent can give up an Elastic IP
    if has_closed or is_evicted or has_stopped or not 0 <= state.now - closing.since < TIMEOUT_SECONDS:
        return state.with_status(closing=updated(closing, is_over=True))
    if must_ask and pending is None and not closing.is_over:
        return _ask(state, node, seconds, view).with_status(closing=updated(closing, is_requested=True))
    return state.with_status(closing=closing)


def _find_leaving_holder(status: AddressStatus, address: Address, view: AddressView) -> str | None:
    """Return the working node that holds the edge's address, and is about to lose it."""
    is_edges = address.status.user.startswith("edge/") or status.closing is not None
    has_nowhere_to_go = view.user is not None and not status.listed
    if not is_edges or address.deleting or has_nowhere_to_go or len(status.holders) != 1:
        return None
    (node,) = status.holders
    is_working = node in view.connected and status.obstacles.get(node) in (None, "Drained", "NoProxy")
    is_holding = address.spec.aws is not None or (node in view.reports and view.reports[node].held)
    return node if is_working and is_holding and node not in status.listed else None


def _ask(state: State, node: str, seconds: float, view: AddressView) -> State:
    """The rank stays as it is."""
    rank, steps = view.reports[node], state.status.steps + 1
    request = {"ip": rank.ip, "rank": rank.rank, "instances": list(rank.instances), "closeSeconds": round(seconds, 3)}
    effect = Effect(SET_RANK, f"close/{steps}", effects.AGENTS, request, target=node)
    return state.with_status(steps=steps).adding(effects=(effect,))
