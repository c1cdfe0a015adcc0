"""Whether a node is running, silent or lost, and whether its provider is about to reclaim it."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.machine_requests import ENDED_ANNOTATION
from rmctl.controllers.messages import give_up_node
from rmctl.controllers.node_loss import Silence, is_machine_ending
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import instant, rfc3339
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.kinds.node import Node, NodePhase
from rmctl.resources.kinds.pool import Brake, Disconnect, PoolSpec
from rmctl.resources.records.agent_report import DatabaseMismatch, NodeFacts
from rmctl.resources.values import changed

LOST_ANNOTATION = "rmctl/lost"
"""When a person gave the node up. It no longer counts after a later heartbeat."""
BRAKED_SECONDS = 5.0
"""How often a silent node is checked that the brake keeps from counting as lost."""
REST_SECONDS = 300.0
"""How often a healthy node is checked. `SilenceDetector` finds the moment in which one falls silent."""
NEAR_SECONDS = 1.0
"""A node this close to its silence schedules its own check, in case the clock is changed before it."""
LATE_SECONDS = 2.0
"""A silence that is detected at most this late starts at the time limit; otherwise it starts when it is detected."""
INTERRUPTED = "Interrupted"
INTERRUPTIONS = {"spot-interruption": "SpotInterruption", "rebalance": "Rebalance"}
MISMATCHES: dict[DatabaseMismatch, str] = {
    "StaleDatabase": (
        "is not connected: its agent has followed a restore that replaced this server's database. "
        "Stop this server; to keep its database instead, back it up and restore it"
    ),
    "ForeignDatabase": (
        "is not connected: an agent with its name belongs to another database. "
        "Start the server on that database, or join the node again with `rmctl node join {node}`"
    ),
}


@dataclass(frozen=True)
class Liveness:
    phase: NodePhase
    silent_since: float | None = None
    lost_at: float | None = None
    given_up: bool = False
    braked: bool = False
    next_check: float | None = None
    lost_after: float = 0.0
    """Seconds without a heartbeat after which the node counts as lost."""
    terminated: bool = False


def assess_liveness(
    node: Node, facts: NodeFacts | None, pool: PoolSpec | None, silence: Silence, *, started: float, now: float
) -> Liveness:
    """Whether the node runs, is silent, or is lost. `silence` counts the other nodes of its pool.

    Both time limits start at the last heartbeat, or at the start of the server if that is later. A silent node stays
    silent until its agent is heard again, also over a restart of the server. It is silent for the whole time between
    the two limits, even if the clock jumps. If the pool's limits were lowered, the limits that the node knows still
    apply: its agent stops jobs by them.
    """
    if facts is None:
        return Liveness("prospective" if node.spec.provider != "agent" else "booting")
    limits = Disconnect() if pool is None else pool.disconnect
    previous, still_silent = node.status, _is_still_silent(node, facts)
    last = max(facts.last_heartbeat, started)
    silent_after = _silent_after(facts, limits)
    if not still_silent and now < last + silent_after:
        may_rest = facts.connected and now + NEAR_SECONDS < last + facts.silent_seconds
        silent_at = last + silent_after
        return Liveness("running", next_check=max(silent_at, now + REST_SECONDS) if may_rest else silent_at)
    began = last + silent_after if now <= last + silent_after + LATE_SECONDS else now
    since = previous.silent_since if still_silent and previous.silent_since is not None else began
    if previous.phase == "lost" and still_silent:
        return Liveness("lost", since, previous.lost_at, given_up=previous.given_up or _given_up(node, facts))
    given_up = _given_up(node, facts)
    lost_after = max(limits.lost_seconds, facts.lost_seconds)
    due = max(last + lost_after, since + lost_after - silent_after)
    if now < due and not given_up:
        return Liveness("silent", since, next_check=due, lost_after=lost_after)
    affected = Silence(silence.nodes, (*silence.names, node.name))
    expected = given_up or is_machine_ending(node)
    if affected.exceeds(Brake() if pool is None else pool.brake) and not expected:
        return Liveness("silent", since, braked=True, next_check=now + BRAKED_SECONDS)
    return Liveness("lost", since, now, given_up=given_up)


def _is_still_silent(node: Node, facts: NodeFacts) -> bool:
    returned = facts.connected and facts.last_heartbeat > (node.status.silent_since or 0.0)
    return node.status.phase in ("silent", "lost") and not returned


def give_up(node: Node, life: Liveness, now: float, *, terminated_at: float | None, occupied: bool) -> Liveness:
    """Free the jobs of a terminated instance immediately, and the node services of a silent node that is deleted.

    An agent that is heard after the termination is shutting down. Its jobs wait for it only while it stays connected.
    """
    if terminated_at is not None and (occupied or life.phase == "lost"):
        lost_at, silent_since = node.status.lost_at or now, life.silent_since or terminated_at
        return Liveness("lost", silent_since, lost_at, given_up=True, next_check=life.next_check, terminated=True)
    if node.deleting and node.spec.provider == "agent" and life.phase in ("silent", "lost"):
        return changed(life, phase="lost", lost_at=life.lost_at or now, given_up=True)
    return life


def is_silent(facts: NodeFacts, pool: PoolSpec | None, reader: FleetReader) -> bool:
    """Whether the last heartbeat is so old that the node counts as silent."""
    limits = Disconnect() if pool is None else pool.disconnect
    return reader.now >= max(facts.last_heartbeat, reader.server_started_at) + _silent_after(facts, limits)


def ready_condition(node: Node, life: Liveness, silence: Silence, facts: NodeFacts | None) -> Condition:
    if facts is not None and facts.mismatch is not None and not life.given_up:
        return condition("Ready", False, facts.mismatch, MISMATCHES[facts.mismatch].format(node=node.name))
    match life.phase:
        case "running" if facts is not None and facts.inventory.problem:
            way_out = f"Stop the agent, and start it anew with the command of `rmctl node join {node.name}`"
            return condition("Ready", False, "AgentFailed", f"cannot run jobs: {facts.inventory.problem}. {way_out}")
        case "running":
            return condition("Ready", True, "Connected", "is connected")
        case "silent" if life.braked:
            together = Silence(silence.nodes, (*silence.names, node.name)).describe(node.spec.pool)
            message = f"is silent, and does not count as lost while {together}. Check what these nodes share"
            return condition("Ready", None, "Silent", message)
        case "silent":
            message = f"is silent; counts as lost after {format_duration(life.lost_after)} without a heartbeat"
            return condition("Ready", None, "Silent", message)
        case "lost" if life.terminated:
            return condition("Ready", False, "Lost", "its instance has been terminated")
        case "lost" if life.given_up:
            return condition("Ready", False, "Lost", "is lost, and was given up")
        case "lost":
            way_out = f"Restart the agent, or run {give_up_node(node.name)} if the node will not return"
            if node.spec.provider != "agent":
                way_out = f"Its machine is terminated if it stays away, or at once by `rmctl delete node/{node.name}`"
            return condition("Ready", False, "Lost", f"is lost: its agent sends no heartbeats. {way_out}")
        case "booting":
            message = f"has never connected: `rmctl node join {node.name}` prints the command to run there"
            return condition("Ready", False, "NoInventory", message)
        case _:
            return condition("Ready", False, "Booting", "waits for its machine")


def _given_up(node: Node, facts: NodeFacts) -> bool:
    """Whether a person gave the node up after its last heartbeat, or its machine was found to have ended.

    An annotation that is not a time is ignored.
    """
    said = (node.annotations.get(name) for name in (LOST_ANNOTATION, ENDED_ANNOTATION))
    with suppress(ValueError):
        return any(one is not None and instant(one) > facts.last_heartbeat for one in said)
    return False


def _silent_after(facts: NodeFacts, limits: Disconnect) -> float:
    """Seconds without a heartbeat after which the node counts as silent."""
    return max(limits.silent_seconds, facts.silent_seconds)


def interrupted_condition(node: Node, notice: Interruption | None) -> Condition | None:
    """None if the node never had an interruption."""
    if notice is not None and notice.in_force:
        when = "soon" if notice.spec.deadline is None else f"at {rfc3339(notice.spec.deadline)}"
        verb = "is to be" if notice.spec.kind == "spot-interruption" else "may be"
        return condition(
            INTERRUPTED, True, INTERRUPTIONS[notice.spec.kind], f"{verb} taken away by its provider {when}"
        )
    shown = find(node.status.conditions, INTERRUPTED)
    if shown is None or shown.status == "False":
        return shown
    if notice is not None and notice.status.outcome == "lapsed":
        return condition(INTERRUPTED, False, "Lapsed", "was not taken away by its provider")
    return condition(INTERRUPTED, False, "Withdrawn", "is not to be taken away any more")
