"""Notices that the server is paused or cannot reach another, a node is gone, or a resource is in the work queue.

They appear in Warning response headers, in `rmctl why` and in the web UI.
"""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.api.http.envelope import printable
from rmctl.api.http.summary import counted
from rmctl.controllers.messages import old_agent
from rmctl.controllers.providers.agent_driver import ENDED
from rmctl.resources.commands import quoted
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref
from rmctl.resources.registry import stored_kind
from rmctl.store import pauses, queue, resources
from rmctl.store.cluster import roster, streams
from rmctl.store.db.transaction import Tx
from rmctl.store.nodes import facts_of

RESUME = "rmctl resume server"
MIN_WAIT_SECONDS = 1.0


def pause_notice(tx: Tx) -> str:
    """Return a notice saying when and why the server was paused and how to resume it, or "" if it is not paused."""
    hold = pauses.find_hold(tx)
    if hold is None:
        return ""
    reason = f" ({hold.reason})" if hold.reason else ""
    since = rfc3339(float(int(hold.since)))
    return f"The server is paused: nothing will start or stop until you run `{RESUME}`. Paused since {since}{reason}."


def pause_warnings(tx: Tx) -> tuple[str, ...]:
    """Return the pause notice as a warning, with a lowercase first letter."""
    notice = pause_notice(tx)
    return (notice[0].lower() + notice[1:],) if notice else ()


def worker_notice(tx: Tx, ref: Ref) -> str:
    """Return a notice if a custom resource has been waiting for a worker or for its reconcile, otherwise ""."""
    row = queue.find(tx, ref) if queue.lane_of(ref) == queue.DEFINED else None
    if row is None:
        return ""
    is_running = row.expires_at is not None and row.expires_at > tx.now and row.last_run_at is not None
    seconds = tx.now - (row.last_run_at if is_running else row.available_at)
    if seconds < MIN_WAIT_SECONDS:
        return ""
    if is_running:
        return f"Its reconcile has been running for {format_duration(seconds)}."
    running = counted(queue.count_running(tx), "reconcile of a custom kind is", "reconciles of custom kinds are")
    subject = "Its retry" if row.lane == queue.RETRY else "It"
    return (
        f"{subject} has been waiting {format_duration(seconds)} for a worker (definitions.workers): {running} running."
    )


def bulk_apply_notice(tx: Tx, ref: Ref) -> str:
    """Return a notice, without a final period, if the resource is queued in a large apply. Otherwise return ""."""
    remaining = queue.count_bulk_with(tx, ref)
    if not remaining:
        return ""
    queued = counted(remaining, ref.kind, stored_kind(ref.kind).plural)
    return f"{ref} is queued in a large apply, with {queued} still to start"


def bulk_apply_warnings(tx: Tx, ref: Ref) -> tuple[str, ...]:
    notice = bulk_apply_notice(tx, ref)
    return (f"{notice}; run {quoted('reconcile', ref)} to start it now",) if notice else ()


def list_warnings(tx: Tx, kind: str, project: str | None) -> tuple[str, ...]:
    """Return warnings for a list. They contain no count, so that clients can deduplicate them."""
    queued = stored_kind("bundle" if kind == "job" else kind)
    if not queue.any_in_bulk(tx, queued.name, project):
        return ()
    notice = f"a large apply is in progress: {queued.plural} shown as Unknown are still queued"
    reconcile = quoted("reconcile", f"{queued.name}/NAME")
    return (f"{notice}; run {reconcile} to start one now",)


def has_unreachable_server(tx: Tx) -> bool:
    """Return True if one running server cannot reach another."""
    running = roster.list_running(tx)
    return any(peer.id in member.unreachable for member in running for peer in running)


def unreachable_server_warnings(tx: Tx, silent_nodes: Sequence[str]) -> list[str]:
    """Name the nodes that have not responded because this server cannot reach theirs."""
    running = {member.id: member for member in roster.list_running(tx)}
    unreachable = running[tx.server].unreachable if tx.server in running else {}
    peers = ((node, running.get(streams.find_server(tx, node) or "")) for node in silent_nodes if unreachable)
    return [
        f"{node} is connected to server {printable(peer.name)}, which this server cannot reach; see `rmctl doctor`"
        for node, peer in peers
        if peer is not None and peer.id in unreachable
    ]


def is_node_gone(tx: Tx, name: str) -> bool:
    node = resources.by_name(tx, Node, name)
    return node is None or node.status.phase in ENDED


def lost_output_warnings(tx: Tx, nodes: Sequence[str]) -> list[str]:
    return [f"{node} no longer exists, and the output that it held is lost" for node in nodes if is_node_gone(tx, node)]


def old_agent_warnings(tx: Tx, names: Sequence[str]) -> list[str]:
    return [old_agent(facts.node) for facts in facts_of(tx, names) if facts.inventory.is_too_old]
