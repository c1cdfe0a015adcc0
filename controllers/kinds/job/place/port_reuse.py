"""Decides about a job that fits only on a port to which an edge node may still send another bundle's traffic."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from rmctl.controllers.kinds.job.core import queue_fields, restart_fields
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.restart_policy import completes
from rmctl.controllers.kinds.job.place.scheduling import Attempt
from rmctl.controllers.messages import node_lost_command
from rmctl.controllers.scheduling.schedule import Granted
from rmctl.controllers.scheduling.stale_ports import find_stale_ports
from rmctl.placement import FleetView
from rmctl.placement.fleet import ProxyTarget
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import UNREACHABLE
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import FAILURE_CAUSES, REQUEUE_CAUSES

RECOVERY_CAUSES = {*FAILURE_CAUSES, *REQUEUE_CAUSES, "internalError"} - {"preempted"}


class Reuse(NamedTuple):
    """A placement that takes such a port."""

    attempt: Attempt
    node: str
    target: ProxyTarget


def find(first: Attempt, fleet: FleetView, retry: Callable[[], Attempt]) -> Reuse | None:
    """Return None unless such ports are all that kept the first attempt from succeeding."""
    if isinstance(first.result, Granted) or not any(find_stale_ports(request, fleet) for request in first.requests):
        return None
    with fleet.without_proxy_targets():
        second = retry()
    if isinstance(second.result, Granted) and second.verdict is None:
        for request, _, placed, _ in second.result.assignments:
            if target := find_stale_ports(request, fleet).get(placed.node):
                return Reuse(second, placed.node, target)
    return None


def is_recovering(builder: DecisionBuilder) -> bool:
    """A job that rmctl has only paused, as for a backup, must not stay down either."""
    last = builder.status.last_exit
    awaited = builder.view.awaited_entries
    has_failed = last is not None and last.cause in RECOVERY_CAUSES and not completes(builder.job.spec, last, awaited)
    return has_failed or builder.status.resuming


def warn(builder: DecisionBuilder, reuse: Reuse) -> DecisionBuilder:
    message = f"fits nowhere else, so it is recovering on {_describe(reuse)}"
    return builder.adding(events=(Event("PortReused", message, "Warning"),))


def wait(pending: DecisionBuilder, reuse: Reuse) -> DecisionBuilder:
    name = reuse.target.edge_node
    message = f"is waiting for {_describe(reuse)}"
    edge_node = pending.view.fleet.node(name)
    if edge_node is not None and UNREACHABLE in edge_node.no_schedule:
        message += f"; start the agent on {name} or, if that machine is down for good, run {node_lost_command(name)}"
    planned = pending.transition(queue_fields.assume_failed_attempts, pending.status.plans or 1)
    planned = planned.transition(restart_fields.end_delay)
    return planned.holding("Edge", message, Ref("node", name), Ref("pool", pending.job.spec.pool))


def _describe(reuse: Reuse) -> str:
    port = reuse.target.port
    edge_node = reuse.target.edge_node
    return f"port {port} on {reuse.node}, to which edge node {edge_node} may still send another bundle's traffic"
