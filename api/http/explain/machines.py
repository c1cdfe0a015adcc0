"""What `why` says about cloud instances: the one that a job is waiting for, and those that a pool launches."""

from __future__ import annotations

from typing import Any

from rmctl.api.http.summary import counted
from rmctl.controllers.instance_description import description_of
from rmctl.controllers.machine_effects import CONSOLE_EVENT
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool, Tier
from rmctl.resources.names import Ref
from rmctl.resources.quantities import format_price
from rmctl.resources.records.backoff_groups import group_backoffs
from rmctl.resources.records.machine import BOOT_TIMEOUT
from rmctl.resources.resource import Resource
from rmctl.store import effects, events, nodes, resources
from rmctl.store.capacity import machines
from rmctl.store.db.transaction import Tx

Row = tuple[str, ...]
LAUNCH = "RunMachine"
MAX_BACKOFF_ROWS = 12


def awaited(tx: Tx, job: Resource[Any, Any]) -> Node | None:
    """The node whose instance the job is waiting for: its own, or the target of its move or update."""
    move = job.status.move
    name = (move.target_node if move is not None and not move.over else None) or job.status.node
    node = resources.find(tx, Ref("node", name)) if name else None
    return node if isinstance(node, Node) and is_awaited(tx, node) else None


def is_awaited(tx: Tx, node: Node) -> bool:
    """Whether the server has ordered the machine of the node, and its agent has never connected."""
    return node.spec.provider != "agent" and nodes.facts(tx, node.name) is None


def steps(tx: Tx, node: Node) -> tuple[Row, ...]:
    """Since when the machine is ordered, and how far it is."""
    known = node.status.machine
    if known is None:
        return ()
    launch = next((effect for effect in effects.list_of(tx, node.uid) if effect.kind == LAUNCH), None)
    pool = resources.find(tx, Ref("pool", node.spec.pool))
    instance = description_of(node, pool.spec if isinstance(pool, Pool) else None)
    price = None if instance is None else instance.shape.price_per_hour
    place = node.spec.zone or node.spec.subnet or node.spec.region
    machine = f"{node.spec.instance_type} of {node.spec.provider}{f' in {place}' if place else ''}"
    rows = [(str(node.ref), "ordered", _ago(tx, known.ordered_at), f"{machine}, {_price(price)}")]
    if known.problem:
        return (*rows, ("", "failed", "", known.problem))
    if known.booting_since is None:
        return (*rows, ("", "launched", "not yet", (launch and launch.error) or ""))
    launched = ("", "launched", _ago(tx, known.booting_since), node.status.provider_id or "")
    return (*rows, launched, ("", "connected", "not yet", "its agent connects once it has booted"))


def deadlines(tx: Tx, node: Node) -> tuple[str, ...]:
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


def tiers(pool: Pool) -> tuple[Row, ...]:
    """Nodes, free capacity and price of each tier."""
    rows = []
    for tier in pool.status.tiers:
        most = "" if tier.max_nodes is None else f" of at most {tier.max_nodes}"
        count = f"{tier.nodes}{most} node{'' if tier.nodes == 1 and not most else 's'}"
        coming = f", {tier.prospective} on the way" if tier.prospective else ""
        price = "" if tier.price_per_hour is None else format_price(tier.price_per_hour)
        rows.append((tier.name, f"{count}{coming}", f"{tier.free_capacity:g} vcpu free", price))
    return tuple(rows)


def catalogs(pool: Pool, now: float) -> tuple[Row, ...]:
    """The number of instance types, the image and the age of each tier's catalog."""
    rows = []
    for tier in pool.status.tiers:
        if (catalog := tier.catalog) is not None:
            at = catalog.refreshed_at
            age = "never refreshed completely" if at is None else f"refreshed {format_duration(int(now - at))} ago"
            types = counted(catalog.type_count, "instance type", "instance types")
            image = f"image {catalog.image}" if catalog.image else ""
            rows.append((tier.name, types, image, "refreshing" if catalog.pending else age))
    return tuple(rows)


def refused(pool: Pool) -> tuple[Row, ...]:
    """The back-offs, grouped by tier, place and reason: types, place, until when, and why."""
    rows: list[Row] = []
    for tier in pool.status.tiers:
        entries = (
            (entry.instance_type or f"tier {tier.name}", entry.zone, rfc3339(float(int(entry.until))), entry.reason)
            for entry in tier.backoff
        )
        rows += [(types, place, f"until {until}", reason) for types, place, until, reason in group_backoffs(entries)]
    more = [(f"and {len(rows) - MAX_BACKOFF_ROWS} more",)] if len(rows) > MAX_BACKOFF_ROWS else []
    return (*rows[:MAX_BACKOFF_ROWS], *more)


def refused_for(tx: Tx, job: Resource[Any, Any]) -> tuple[Row, ...]:
    pool = resources.find(tx, Ref("pool", job.spec.pool))
    return refused(pool) if isinstance(pool, Pool) else ()


def console(tx: Tx, pool_name: str, node: Node | None = None) -> tuple[str, tuple[str, ...]]:
    """A title and the last console lines of this node, or else of an instance whose tier is avoided because of it."""
    pool = resources.find(tx, Ref("pool", pool_name))
    timed_out = {entry.tier for entry in machines.sold_out_places(tx, pool_name) if entry.code == BOOT_TIMEOUT}
    if pool is None or not (timed_out or node):
        return "", ()
    captures = [event.payload for event in events.list_for(tx, uid=pool.uid) if event.type == CONSOLE_EVENT]
    own = (capture for capture in captures if node is not None and capture["node"] == node.name)
    capture = next(own, None) or next((capture for capture in captures if capture["tier"] in timed_out), None)
    if capture is None:
        return "", ()
    return f"Console of {capture['node']}, whose agent did not connect", tuple(f"| {text}" for text in capture["lines"])


def _tier(tx: Tx, node: Node) -> Tier | None:
    pool = resources.find(tx, Ref("pool", node.spec.pool))
    return pool.spec.tier(node.spec.tier or "") if isinstance(pool, Pool) else None


def _price(price: float | None) -> str:
    return "price not known" if price is None else format_price(price)


def _ago(tx: Tx, at: float) -> str:
    return f"{format_duration(int(max(tx.now - at, 0)))} ago"
