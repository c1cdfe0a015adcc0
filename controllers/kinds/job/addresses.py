"""The addresses of other jobs: a job starts once it has all of them, and starts again when one has changed."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.disruption import Request, Wait
from rmctl.controllers.kinds.job import permits
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.instances import Running, StartSent, StartUnknown
from rmctl.controllers.peers import after_backup, restarting_peers
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.job_references import Place, changed_peers, reference_of, shown_peers
from rmctl.resources.records.event import Event


def follow(builder: DecisionBuilder) -> DecisionBuilder:
    """Restart an instance that was started with other addresses. It stays on its node, and no restart is counted.

    Without an instance, the next one gets the new addresses.
    """
    spec, status = builder.job.spec, builder.status
    current = shown_peers(spec.peers)
    if current == status.peers or builder.outdated:
        return builder
    runs = isinstance(builder.wanted_state, Running | StartSent | StartUnknown)
    changed = [spec.peers[key] for key in changed_peers(spec.peers, status.peers)]
    if not runs or not changed:
        return builder.with_status(peers=current)
    if not restarting_peers(spec, status.peers) and not spec.runs_to_completion:
        event = Event("PeerMoved", f"gets changed files because {_moves(changed)}")
        return builder.with_status(peers=current).adding(events=(event,))
    answer = after_backup(builder.job, builder.view.sibling_jobs, permits.ask(builder, Request("addresses")))
    if isinstance(answer, Wait):
        return permits.wait(builder, "addresses", answer)
    builder = permits.take(builder, "addresses", answer)
    restarted = builder.with_status(peers=current, attempt=status.next_attempt, next_node=status.node)
    return restarted.adding(events=(Event("PeerMoved", f"restarted because {_moves(changed)}"),))


def _moves(changed: Sequence[Sequence[Place]]) -> str:
    """`db moved from node-a to node-b`"""
    moved = {place.job: place for places in changed for place in places if place.moved_from is not None}
    if not moved:
        return "the addresses that it uses have changed"
    return ", ".join(f"{_short(place.job)} moved from {place.moved_from} to {place.node}" for place in moved.values())


def _short(job: str) -> str:
    return job.rpartition("/")[2]


def missing(builder: DecisionBuilder) -> str:
    """For which address the job waits, and why there is none; empty if it has all."""
    spec = builder.job.spec
    key = next((key for key, places in spec.peers.items() if not places), None)
    if key is None:
        return ""
    reference = reference_of(key)
    name = reference.name
    if reference.bundle:
        return f"waits for the address of {name}, which has no place yet"
    same = [
        other
        for other in builder.view.siblings
        if other.mate.spec.role == spec.role and reference.job in (other.mate.spec.job_name, other.mate.spec.entry)
    ]
    if any(other.waits for other in same):
        return f"waits for the address of {name}, which waits for a place"
    if any(other.node for other in same):
        return f"waits for the address of {name}, whose node has not reported it yet"
    return f"waits for the address of {name}, which does not run"


def wait(builder: DecisionBuilder, node: str, *, cite: Event | None = None) -> DecisionBuilder:
    """Hold the place on the node: other jobs may wait for the address of this one."""
    address = builder.view.node(node).address or None
    ready = condition("Ready", False, "Starting", f"is placed on {node} and {missing(builder)}")
    return builder.with_status(phase="starting", address=address).report(ready, placed_on=node, cite=cite)
