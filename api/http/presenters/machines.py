"""The sections about cloud instances: the one that a job is waiting for, and those that a pool launches."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.api.http.presenters.report import Link, Row, Section, truncated
from rmctl.controllers.instance_description import description_of
from rmctl.controllers.machine_effects import CONSOLE_EVENT
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool, Tier, TierStatus
from rmctl.resources.quantities import format_price
from rmctl.resources.records.backoff_groups import BackoffRow, group_backoffs
from rmctl.resources.records.machine import BOOT_TIMEOUT
from rmctl.store import effects, events, nodes, resources
from rmctl.store.capacity import machines
from rmctl.store.db.transaction import Tx

LAUNCH = "RunMachine"
MAX_BACKOFF_ROWS = 12
UNREACHABLE_PHASES = ("silent", "lost")


def mark_lost_command(node: str) -> str:
    return f"rmctl node lost {node}   # if it will not come back"


def awaited(tx: Tx, job: Job) -> Node | None:
    """The node whose instance the job is waiting for: its own, or the target of its move or update."""
    move = job.status.move
    name = (move.target_node if move is not None and not move.over else None) or job.status.node
    node = resources.by_name(tx, Node, name) if name else None
    return node if node and is_awaited(tx, node) else None


def is_awaited(tx: Tx, node: Node) -> bool:
    """Whether the server has ordered the machine of the node, and its agent has never connected."""
    return node.spec.provider != "agent" and nodes.facts(tx, node.name) is None


def launch_sections(tx: Tx, node: Node) -> list[Section]:
    return [
        Section("launch", "Machine", _launch_steps(tx, node)),
        Section("launch-deadlines", "If it does not join", _deadlines(tx, node)),
        console(tx, node.spec.pool, node),
    ]


def _launch_steps(tx: Tx, node: Node) -> tuple[Row, ...]:
    """Since when the machine is ordered, and how far it is."""
    known = node.status.machine
    if known is None:
        return ()
    launch = next((effect for effect in effects.list_of(tx, node.uid) if effect.kind == LAUNCH), None)
    pool = resources.by_name(tx, Pool, node.spec.pool)
    instance = description_of(node, pool.spec if pool else None)
    price = None if instance is None else instance.shape.price_per_hour
    place = node.spec.zone or node.spec.subnet or node.spec.region
    machine = f"{node.spec.instance_type} of {node.spec.provider}{f' in {place}' if place else ''}"
    rows = [(Link(node.ref), "ordered", _ago(tx, known.ordered_at), f"{machine}, {format_price(price)}")]
    if known.problem:
        return (*rows, ("", "failed", "", known.problem))
    if known.booting_since is None:
        return (*rows, ("", "launched", "not yet", (launch and launch.error) or ""))
    launched = ("", "launched", _ago(tx, known.booting_since), node.status.provider_id or "")
    return (*rows, launched, ("", "connected", "not yet", "its agent connects once it has booted"))


def _deadlines(tx: Tx, node: Node) -> tuple[str, ...]:
    """The consequence if the machine does not come."""
    known, tier = node.status.machine, _tier(tx, node)
    if known is None or tier is None or node.status.terminate is not None:
        return ()
    if known.problem and known.booting_since is None:
        return ("the launch is not sent again; if an instance appears anyway, it is terminated",)
    late_at = known.ordered_at + tier.provision_timeout_seconds
    ends_at = known.ordered_at + tier.startup_grace_seconds
    moves = f"in {format_duration(int(late_at - tx.now))} its jobs are rescheduled" if late_at > tx.now else ""
    ends = f"in {format_duration(int(ends_at - tx.now))} it is terminated" if ends_at > tx.now else "it is terminated"
    return tuple(filter(None, (moves, ends)))


def idle_end(tx: Tx, node: Node) -> tuple[str, ...]:
    """When a machine without jobs is given back, or why it is kept."""
    since, tier = node.status.idle_since, _tier(tx, node)
    if since is None or tier is None:
        return ()
    if node.is_spare:
        return ("it is kept as a spare",)
    setting = f"idleSeconds of tier {tier.name} is {tier.idle_seconds}"
    left = format_duration(int(max(since + tier.idle_seconds - tx.now, 0)))
    return (f"in {left} it is terminated: {setting}" if tier.idle_seconds else f"it is kept: {setting}",)


def grouped_backoffs(tier: TierStatus, whole_tier: str) -> Iterator[BackoffRow]:
    """`whole_tier` stands for the instance types of a back-off that covers all of them."""
    return group_backoffs(
        (entry.instance_type or whole_tier, entry.zone, rfc3339(int(entry.until)), entry.reason)
        for entry in tier.backoff
    )


def backoffs(pool: Pool | None) -> Section:
    rows = [
        (types, place, f"until {until}", reason)
        for tier in (pool.status.tiers if pool else ())
        for types, place, until, reason in grouped_backoffs(tier, f"tier {tier.name}")
    ]
    return Section("backoffs", "Avoided after failed launches", truncated(rows, MAX_BACKOFF_ROWS))


def backoffs_for(tx: Tx, job: Job) -> Section:
    return backoffs(resources.by_name(tx, Pool, job.spec.pool))


def console(tx: Tx, pool_name: str, node: Node | None = None) -> Section:
    """The last console lines of this node, or else of an instance whose tier is avoided because of it."""
    pool = resources.by_name(tx, Pool, pool_name)
    timed_out = {entry.tier for entry in machines.sold_out_places(tx, pool_name) if entry.code == BOOT_TIMEOUT}
    if pool is None or not (timed_out or node):
        return Section("console", "", ())
    captures = [event.payload for event in events.list_for(tx, uid=pool.uid) if event.type == CONSOLE_EVENT]
    own = (capture for capture in captures if node is not None and capture["node"] == node.name)
    capture = next(own, None) or next((capture for capture in captures if capture["tier"] in timed_out), None)
    if capture is None:
        return Section("console", "", ())
    title = f"Console of {capture['node']}, whose agent did not connect"
    return Section("console", title, tuple(capture["lines"]), is_output=True)


def _tier(tx: Tx, node: Node) -> Tier | None:
    pool = resources.by_name(tx, Pool, node.spec.pool)
    return pool.spec.tier(node.spec.tier or "") if pool else None


def _ago(tx: Tx, at: float) -> str:
    return f"{format_duration(int(max(tx.now - at, 0)))} ago"
