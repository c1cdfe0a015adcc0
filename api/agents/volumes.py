"""Stores the copies of volumes that a node reports, and enqueues their volumes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from rmctl.api.agents.messages import Hello
from rmctl.controllers.fleet.volumes.requests import ensure
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, label_problem, volume_name
from rmctl.resources.records.copies import CopyRef, CopyReport, parse_legacy_name
from rmctl.store import nodes, queue, resources
from rmctl.store.capacity import ledger, volumes
from rmctl.store.cluster import streams
from rmctl.store.db.transaction import Tx


def store_copies(tx: Tx, node: str, reports: Sequence[CopyReport]) -> None:
    """Store the node's complete list. A copy of an unknown volume gets a volume, so that it can be seen and adopted."""
    streams.check_local(tx, node)
    facts = nodes.facts(tx, node)
    if facts is None:
        return
    owners = {report: ref for report in reports if (ref := _volume_of(report.copy)) is not None}
    refs = volumes.replace_reports(tx, node, owners)
    for ref in sorted({ref for report, ref in owners.items() if not report.missing}):
        ensure(tx, ref)
    if not facts.reports_copies:
        nodes.put_facts(tx, replace(facts, reports_copies=True))
        refs += (*owners.values(), *volumes.list_refs_on(tx, node))
    for ref in dict.fromkeys(refs):
        queue.enqueue(tx, ref)


def enqueue_new_volumes(tx: Tx, hello: Hello, allocations: Iterable[ledger.JobAllocation]) -> None:
    """A job that is about to start on the node may need a first copy, which waits for the agent to connect."""
    started = {instance.id for instance in hello.instances}
    for allocation in allocations:
        if allocation.instance not in started and isinstance(job := resources.by_uid(tx, allocation.uid), Job):
            for name in job.spec.volumes.values():
                if resources.contains(tx, ref := Ref("volume", name, job.project)):
                    queue.enqueue(tx, ref)


def _volume_of(copy: CopyRef) -> Ref | None:
    project, name = copy.project, copy.volume
    if not name and (legacy := parse_legacy_name(copy.name)) is not None:
        project, name = legacy.project, ".".join(filter(None, legacy[1:]))
    return Ref("volume", name, project) if volume_name(name) == name and not label_problem(project) else None
