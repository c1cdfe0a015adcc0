"""Determines whether a node is running, silent or lost, and whether its provider is about to reclaim it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from rmctl.controllers.cloud.provider_requests import ENDED_ANNOTATION
from rmctl.controllers.fleet.node_loss import Silence, is_machine_ending
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.messages import node_lost_command
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import earliest, instant, rfc3339
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.kinds.node import Node, NodePhase
from rmctl.resources.kinds.pool import Brake, Disconnect, PoolSpec
from rmctl.resources.reasons import Reason
from rmctl.resources.records.agent_report import UNRESPONSIVE_PHASES, DatabaseMismatch, NodeFacts
from rmctl.resources.values import changed
from rmctl.resources.version import MIN_VERSION
from rmctl.store.capacity import unheard

LOST_ANNOTATION = "rmctl/lost"
"""The time at which an operator declared the node lost. A later heartbeat overrides it."""
LOST_REASON = "rmctl/lost-reason"
BRAKED_POLL_SECONDS = 5.0
"""Polling interval for a silent node that the pool's brake prevents from being declared lost."""
HEALTHY_POLL_SECONDS = 300.0
"""Polling interval for a healthy node. `SilenceDetector` detects the moment at which a node goes silent."""
NEAR_TIMEOUT_SECONDS = 1.0
"""A node this close to its heartbeat timeout schedules its own check, in case the system clock changes first."""
DETECTION_SLACK_SECONDS = 2.0
"""A timeout detected within this margin is backdated to its expiry. Otherwise the detection time is used."""
ROUNDING_SECONDS = 0.01
"""Stored times are rounded, and the nodes of a cohort must all arrive at the same deadline."""
INTERRUPTED: Final = "Interrupted"
INTERRUPTIONS: dict[str, Reason] = {"spot-interruption": "SpotInterruption", "rebalance": "Rebalance"}
MISMATCHES: dict[DatabaseMismatch, str] = {
    "StaleDatabase": (
        "is not connected: its agent has switched to a restored copy of this server's database. "
        "Stop this server; to keep its database instead, back it up and restore it"
    ),
    "ForeignDatabase": (
        "is not connected: an agent with this name belongs to another database. "
        "Start the server on that database, or join the node again with {join}"
    ),
}


@dataclass(frozen=True)
class Liveness:
    phase: NodePhase
    silent_since: float | None = None
    lost_at: float | None = None
    abandoned: bool = False
    braked: bool = False
    next_check: float | None = None
    lost_after: float = 0.0
    """Seconds without a heartbeat before the node is declared lost."""
    terminated: bool = False
    brake_lifted_at: float | None = None

    @property
    def is_unresponsive(self) -> bool:
        return self.phase in UNRESPONSIVE_PHASES


def assess_liveness(
    node: Node,
    facts: NodeFacts | None,
    pool: PoolSpec | None,
    silence: Silence,
    *,
    started: float,
    now: float,
    cohort: Sequence[Node] = (),
) -> Liveness:
    """Determine whether the node is running, silent or lost. `silence` counts the other nodes in its pool.

    Both timeouts run from the last heartbeat, or from the server's start if that is later. A silent node stays silent
    until its next heartbeat, even across a server restart. It stays silent for the full interval between the two
    timeouts, even if the clock jumps. If the pool's timeouts were lowered, the values last sent to the node still
    apply, because its agent uses them to stop jobs. Nodes that failed together are declared lost together, so that
    their jobs recover in one order, whichever node happened to send the last heartbeat.

    After an outage, agents reconnect one by one. So a node that the brake has held gets its timeout again when the
    brake lifts, but only once per silence, or a flapping peer could renew it forever.
    """
    if facts is None:
        return Liveness("prospective" if node.spec.provider != "agent" else "booting")
    timeouts = Disconnect() if pool is None else pool.disconnect
    previous, still_silent = node.status, node.status.is_still_unresponsive(facts)
    last = max(facts.last_heartbeat, started)
    silent_after = _silent_after(facts, timeouts)
    declared = _is_unheard(node, facts) and LOST_ANNOTATION in node.annotations and _is_abandoned(node, facts)
    if not still_silent and not declared and now < last + silent_after:
        can_poll_slowly = facts.connected and now + NEAR_TIMEOUT_SECONDS < last + facts.silent_seconds
        silent_at = last + silent_after
        return Liveness(
            "running", next_check=max(silent_at, now + HEALTHY_POLL_SECONDS) if can_poll_slowly else silent_at
        )
    began = min(last + silent_after, now) if now <= last + silent_after + DETECTION_SLACK_SECONDS else now
    since = previous.silent_since if still_silent and previous.silent_since is not None else began
    if previous.phase == "lost" and still_silent:
        return Liveness("lost", since, previous.lost_at, abandoned=previous.given_up or _is_abandoned(node, facts))
    abandoned = _is_abandoned(node, facts)
    lost_after = max(timeouts.lost_seconds, facts.lost_seconds)
    latest = max((max(since, peer.status.silent_since or 0.0) + ROUNDING_SECONDS for peer in cohort), default=since)
    due = max(last + lost_after, latest + lost_after - silent_after)
    lifted_at = previous.brake_lifted_at if still_silent else None
    silent = Liveness("silent", since, lost_after=lost_after, brake_lifted_at=lifted_at)
    if now < due and not abandoned:
        return changed(silent, next_check=due)
    affected = silence.including(node.name)
    expected = abandoned or is_machine_ending(node)
    if affected.exceeds(Brake() if pool is None else pool.brake) and not expected:
        return changed(silent, braked=True, next_check=now + BRAKED_POLL_SECONDS)
    if lifted_at is None and still_silent and previous.braked:
        lifted_at = earliest(peer.status.brake_lifted_at for peer in cohort) or now
    if lifted_at is not None and now < lifted_at + lost_after and not expected:
        return changed(silent, brake_lifted_at=lifted_at, next_check=lifted_at + lost_after)
    return Liveness("lost", since, now, abandoned=abandoned)


def _is_unheard(node: Node, facts: NodeFacts) -> bool:
    """A server that stopped right after a node's first Hello has left it prospective, and so without the mark."""
    return not facts.connected and (node.status.is_unheard or node.status.phase == "prospective")


def abandon(node: Node, liveness: Liveness, now: float, *, terminated: bool, occupied: bool) -> Liveness:
    """Immediately release a terminated instance's jobs, and the node services of a deleted, silent node."""
    if terminated and (occupied or liveness.phase != "running"):
        lost_at, silent_since = node.status.lost_at or now, liveness.silent_since or now
        return Liveness("lost", silent_since, lost_at, abandoned=True, next_check=liveness.next_check, terminated=True)
    if node.deleting and node.spec.provider == "agent" and liveness.is_unresponsive:
        return changed(liveness, phase="lost", lost_at=liveness.lost_at or now, abandoned=True)
    return liveness


def is_silent(facts: NodeFacts, pool: PoolSpec | None, reader: FleetReader) -> bool:
    """Return True if the node's heartbeat has timed out."""
    timeouts = Disconnect() if pool is None else pool.disconnect
    return reader.now >= max(facts.last_heartbeat, reader.listening_since(facts)) + _silent_after(facts, timeouts)


def ready_condition(node: Node, liveness: Liveness, silence: Silence, facts: NodeFacts | None) -> Condition:
    if facts is not None and facts.mismatch is not None and not liveness.abandoned:
        message = MISMATCHES[facts.mismatch].format(join=quoted("node join", node.name))
        return condition("Ready", False, facts.mismatch, message)
    match liveness.phase:
        case "running" if facts is not None and _is_unheard(node, facts):
            return unheard.NOT_READY
        case "running" if facts is not None and facts.inventory.problem:
            remedy = f"Stop the agent and restart it with the command printed by {quoted('node join', node.name)}"
            return condition("Ready", False, "AgentFailed", f"cannot run jobs: {facts.inventory.problem}. {remedy}")
        case "running" if facts is not None and facts.inventory.is_too_old:
            return condition("Ready", False, "AgentTooOld", _describe_old_agent(node, facts.inventory.agent_version))
        case "running" if facts is not None and facts.address_problem:
            return condition("Ready", False, "AddressChanged", f"may be unreachable: {facts.address_problem}")
        case "running":
            return condition("Ready", True, "Connected", "is connected")
        case "silent" if liveness.braked:
            outage = silence.including(node.name).describe(node.spec.pool)
            message = f"is not responding, but will not be declared lost while {outage}. Look for a common cause"
            return condition("Ready", None, "Silent", message)
        case "silent" if liveness.brake_lifted_at is not None and liveness.next_check is not None:
            message = f"is not responding; it will be declared lost at {rfc3339(int(liveness.next_check))}"
            return condition("Ready", None, "Silent", message)
        case "silent":
            timeout = format_duration(liveness.lost_after)
            message = f"is not responding; it will be declared lost after {timeout} without a heartbeat"
            return condition("Ready", None, "Silent", message)
        case "lost" if liveness.terminated:
            return condition("Ready", False, "Lost", "has no instance: it has been terminated")
        case "lost" if liveness.abandoned:
            return condition("Ready", False, "Lost", "is not expected to return")
        case "lost":
            remedy = (
                f"Restart its agent, or run {node_lost_command(node.name)} if it will not return: "
                "its volumes and its jobs with `onDisconnect: hold` wait for that declaration"
            )
            return condition("Ready", False, "Lost", f"has stopped sending heartbeats. {remedy}")
        case "booting":
            message = f"has never connected. Run {quoted('node join', node.name)} to get its join command"
            return condition("Ready", False, "NoInventory", message)
        case _:
            return condition("Ready", False, "Booting", "is waiting for its instance")


def shutting_down_condition(liveness: Liveness) -> Condition:
    """Return the Ready condition of an unresponsive node whose instance may still be running jobs."""
    message = "is shutting down; waiting for its provider to report that the instance has been terminated"
    if liveness.phase == "lost":
        return condition("Ready", False, "Lost", message)
    return condition("Ready", None, "Silent", message)


def _is_abandoned(node: Node, facts: NodeFacts) -> bool:
    """Return True if the node was declared lost by an operator, or found terminated, since its last heartbeat.

    Annotations that are not valid timestamps are ignored.
    """
    timestamps = (node.annotations.get(name) for name in (LOST_ANNOTATION, ENDED_ANNOTATION))
    with suppress(ValueError):
        return any(timestamp is not None and instant(timestamp) > facts.last_heartbeat for timestamp in timestamps)
    return False


def _silent_after(facts: NodeFacts, timeouts: Disconnect) -> float:
    """Return the number of seconds without a heartbeat after which the node is silent."""
    return max(timeouts.silent_seconds, facts.silent_seconds)


def interrupted_condition(node: Node, notice: Interruption | None) -> Condition | None:
    """Return the Interrupted condition, or None if the node has never been interrupted."""
    if notice is not None and notice.is_active:
        when = "soon" if notice.spec.deadline is None else f"at {rfc3339(notice.spec.deadline)}"
        verb = "will be" if notice.spec.kind == "spot-interruption" else "may be"
        return condition(INTERRUPTED, True, INTERRUPTIONS[notice.spec.kind], f"{verb} reclaimed by its provider {when}")
    previous = find(node.status.conditions, INTERRUPTED)
    if previous is None or previous.status == "False":
        return previous
    if notice is not None and notice.status.outcome == "lapsed":
        return condition(INTERRUPTED, False, "Lapsed", "was not reclaimed by its provider")
    return condition(INTERRUPTED, False, "Withdrawn", "is no longer due to be reclaimed")


def _describe_old_agent(node: Node, version: str) -> str:
    problem = f"keeps its jobs but gets no new work: its agent has version {version}, and needs {MIN_VERSION} or newer"
    if node.spec.provider == "agent":
        return f"{problem}. Upgrade it with {quoted('setup')}"
    return (
        f"{problem}. Check that its tier's image or machine.install has a newer one, "
        f"and replace the instance with {quoted('drain', node.name)}"
    )
