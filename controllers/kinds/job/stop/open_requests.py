"""Decides how long a stop waits for an instance's open requests, which the shim does on the job's own node.

The cause that is named to the gate decides whether a stop waits at all. While the instance is being delisted, that
decision is retained in its pending stop.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from rmctl.controllers.kinds.job.core import instances
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.providers.agent_commands import ConnectionDrain, drain_of
from rmctl.controllers.scheduling.loans import gives_way_at
from rmctl.controllers.workloads.disruption.policy import is_forced
from rmctl.controllers.workloads.disruption.stop_time import longest_stop
from rmctl.controllers.workloads.expansion.traffic_fields import backend_port, port_index
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import next_after
from rmctl.resources.kinds.route import SHARE_OF_HOLD, Route
from rmctl.resources.names import Ref


def may_drain(builder: DecisionBuilder, instance: str) -> bool:
    """Return True if the instance was ended for a cause that waits, and no other cause has overtaken it.

    With `onDemotion: restart`, an update or a move that follows a switch also has to close the connections promptly.
    """
    was_chosen = any(stop.instance == instance and stop.drains for stop in builder.job.status.pending_stops)
    is_demoted = builder.job.spec.is_demoted and builder.status.active_instance == instance
    return (was_chosen or instance in builder.draining) and not (is_demoted or _is_urgent(builder))


def _is_urgent(builder: DecisionBuilder) -> bool:
    return builder.is_urgent or is_stopped_now(builder)


def is_stopped_now(builder: DecisionBuilder) -> bool:
    """A move that cannot be undone postpones the step that names `rmctl stop --now` to the gate."""
    status = builder.status
    spec = builder.job.spec
    return not spec.active and builder.outdated and spec.restarted_at != status.restarted_at


def drain_for(builder: DecisionBuilder, instance: str, node: str) -> ConnectionDrain | None:
    """Return the wait for the instance's first stop command. An instance that was never ready has no requests."""
    seconds = builder.job.spec.max_drain_seconds
    row = builder.view.instance(instance)
    if not seconds or row is None or row.state != "ready" or not may_drain(builder, instance):
        return None
    seconds = round(min(seconds, longest_hold(builder), latest_sigterm(builder, instance, node) - builder.now), 3)
    ports = routed_ports(builder, row.ports)
    restarts = builder.job.spec.proxy is not None and not builder.job.deleting
    return ConnectionDrain(seconds, ports, restarts) if seconds > 0 and ports else None


def longest_hold(builder: DecisionBuilder) -> float:
    """Return how many seconds SIGTERM may wait while the edge is holding the job's new requests."""
    if builder.status.hold_until is None:
        return math.inf
    holds = filter(None, (route.spec.max_hold_seconds for route in own_routes(builder)))
    return SHARE_OF_HOLD * min(holds, default=math.inf)


def own_routes(builder: DecisionBuilder) -> list[Route]:
    return [route for route in builder.view.routes if route.spec.job == builder.job.spec.entry and not route.deleting]


def routed_ports(builder: DecisionBuilder, ports: Sequence[str]) -> tuple[int, ...]:
    """An entry that was removed or renamed has no routes any more, so its default port is assumed."""
    spec = builder.job.spec
    if spec.proxy:
        return tuple(sorted(int(port.removesuffix("/tcp")) for port in ports if port.endswith("/tcp")))
    members = (other.spec for other in builder.view.sibling_jobs if other.spec.entry == spec.entry)
    first = min((spec, *members), key=lambda member: member.member).requirements.required_host_ports
    indexes = {port_index(route.spec, first) or 0 for route in own_routes(builder) if route.spec.protocol == "tcp"}
    return tuple(sorted(set(filter(None, (backend_port(spec, ports, index, "tcp") for index in indexes or {0})))))


def latest_sigterm(builder: DecisionBuilder, instance: str, node: str) -> float:
    """Return the Unix time after which the job would lose its node before its grace period is over."""
    view = builder.view
    allocation = next((each for each in view.allocations if each.instance == instance), None)
    if node in view.evicting or (allocation is not None and allocation.must_vacate(builder.now)):
        return -math.inf
    loan_due = (allocation and gives_way_at(builder.job.spec, allocation)) or math.inf
    drain = view.drains.get(node)
    if drain is None or not is_forced(drain) or drain.status.ends_at is None:
        return loan_due
    return min(loan_due, drain.status.ends_at - longest_stop(builder.job).grace_seconds)


def must_interrupt(builder: DecisionBuilder, instance: str, node: str) -> bool:
    """Return True if the instance may be waiting for its requests, and has to get SIGTERM now."""
    if _find_drain(builder, instance) is None:
        return False
    return _is_urgent(builder) or builder.now >= latest_sigterm(builder, instance, node)


def _find_drain(builder: DecisionBuilder, instance: str) -> ConnectionDrain | None:
    """Return the wait in the instance's stop command, unless a later command has ended it."""
    drains = [drain_of(stop) for stop in instances.stops_of(builder.view, instance) if stop.state != "rejected"]
    return drains[0] if len(drains) == 1 else None


def report(builder: DecisionBuilder) -> DecisionBuilder:
    """Say that a stop may be waiting for open requests, and watch for the changes that would end that wait."""
    rows = (
        (row for row in builder.view.instances if row.alive)
        if builder.job.spec.routed or builder.job.spec.proxy
        else ()
    )
    for row in rows:
        if (drain := _find_drain(builder, row.id)) is not None:
            on = (Ref("drain", row.node), *((builder.job.belongs_to,) if builder.job.deleting else ()))
            latest = latest_sigterm(builder, row.id, row.node)
            until = next_after(builder.now, [latest]) if math.isfinite(latest) else None
            clause = f"its open connections get up to {format_duration(drain.seconds)} before SIGTERM"
            return builder.waiting("Instance", *on, until=until).adding_clause(clause)
    return builder
