"""Delays a job's start until all its peer addresses are known, and restarts the job when an address changes."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.life import RELEASABLE
from rmctl.controllers.kinds.job.core.transitions import to_starting
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.stop import stopping
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.controllers.workloads.peers import restarting_peers
from rmctl.resources.kinds.job_fields.references import Place, changed_peers, format_peers, reference_of
from rmctl.resources.records.event import Event


def restart_on_address_change(builder: DecisionBuilder) -> DecisionBuilder:
    """Restart the instance if a peer address that it was started with has changed.

    The job stays on its node, and the restart does not count against its restart limit. If there is no instance, the
    next one receives the new addresses.
    """
    spec = builder.job.spec
    status = builder.status
    current = format_peers(spec.peers)
    if current == status.peers or builder.outdated:
        return builder
    if builder.wanted_life == "presumedLost":  # if it is adopted, it still has the old addresses
        return builder
    is_running = builder.wanted_life not in (None, *RELEASABLE)
    changed = [spec.peers[key] for key in changed_peers(spec.peers, status.peers)]
    if not changed:
        return builder.with_status(peers=current)
    # A move's new instance may have the old addresses too. If it takes over, the change must still be detected.
    has_target = builder.active_move is not None and builder.active_move.target is not None
    peers_after_restart = status.peers if has_target else current
    if not is_running:
        return builder.with_status(peers=peers_after_restart)
    if builder.is_about_to_update:
        return builder
    if not restarting_peers(spec, status.peers) and not spec.runs_to_completion:
        event = Event("PeerMoved", f"is reloading its files because {_describe_changes(changed)}")
        return builder.with_status(peers=current).adding(events=(event,))
    if builder.job.outlasts_stop:  # it would not start again
        return builder
    if (
        builder.wanted_life == "serving"
        and (waiting := stopping.defer_for_older_instance(builder, "addresses")) is not None
    ):
        return waiting
    event = Event("PeerMoved", f"restarted because {_describe_changes(changed)}")
    return gate.end_instance(
        builder, Request("addresses"), event=event, peers=peers_after_restart, **gate.in_place(builder)
    ).builder


def _describe_changes(changed: Sequence[Sequence[Place]]) -> str:
    """Describe the address changes, for example `db moved from node-a to node-b`."""
    moved = {place.job: place for places in changed for place in places if place.moved_from is not None}
    if not moved:
        return "the addresses that it uses have changed"
    return ", ".join(f"{_short(place.job)} moved from {place.moved_from} to {place.node}" for place in moved.values())


def _short(job: str) -> str:
    return job.rpartition("/")[2]


def describe_missing(builder: DecisionBuilder) -> str:
    """Describe the address that the job is waiting for and why it is missing, or return an empty string."""
    spec = builder.job.spec
    key = next((key for key, places in spec.peers.items() if not places), None)
    if key is None:
        return ""
    reference = reference_of(key)
    name = reference.name
    if reference.bundle:
        return f"is waiting for the address of {name}, which is not scheduled yet"
    referenced = [
        other
        for other in builder.view.siblings
        if other.job.spec.role == spec.role and reference.job in (other.job.spec.job_name, other.job.spec.entry)
    ]
    if any(other.is_pending for other in referenced):
        return f"is waiting for the address of {name}, which is waiting for a node"
    if any(other.node for other in referenced):
        return f"is waiting for the address of {name}, whose node has not reported it yet"
    return f"is waiting for the address of {name}, which is not running"


def wait(builder: DecisionBuilder, node: str, *, cite: Event | None = None) -> DecisionBuilder:
    """Report that the job is waiting for a peer's address.

    The job keeps its allocation in the meantime, because other jobs may be waiting for its address in turn.
    """
    address = builder.view.node(node).address or None
    message = f"is assigned to {node} and {describe_missing(builder)}"
    return (
        builder.transition(to_starting).with_status(address=address).holding("Address", message, node=node, cite=cite)
    )
