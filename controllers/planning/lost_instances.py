"""Finds the lost instances that keep a job from launching, by counting against `maxNodes` or `spendPerHour`."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.workloads.awaited_steps import is_finite_job
from rmctl.placement import FleetView, Request
from rmctl.placement.explain.suggestions import Diagnosis, Suggestion, confirm_trial
from rmctl.resources.commands import command
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node


def suggest_termination(
    reader: FleetReader, request: Request, view: FleetView, provisioner: Provisioner, size: int
) -> tuple[Suggestion, ...]:
    """Name the lost instances without which `size` members of an unschedulable job would fit.

    If one of them may still be needed, the command is `why`, since the node explains how to release it.
    """
    unreachable = (node.name for node in view.pool(request.pool) if "unreachable" in node.no_schedule)
    nodes = filter(None, (reader.by_name(Node, name) for name in unreachable))
    lost = [node for node in nodes if node.spec.instance is not None and node.status.phase == "lost"]
    fits_without = partial(_fits_without, request, view, provisioner, size)
    if not lost or not fits_without(lost) or fits_without(()):
        return ()
    disposable = [node for node in lost if _is_disposable(node, reader)]
    kept = [node for node in lost if node not in disposable]
    chosen = _choose([*disposable, *kept], fits_without)
    subject = "lost instance" if len(chosen) == 1 else "lost instances"
    text = f"{subject} {', '.join(node.name for node in chosen)} no longer counted against the pool's limits"
    if needed := next((node for node in chosen if node in kept), None):
        return (Suggestion(text, command("why", needed.ref)),)
    return (Suggestion(text, command("delete", *(node.ref for node in chosen))),)


def _fits_without(
    request: Request, view: FleetView, provisioner: Provisioner, size: int, nodes: Sequence[Node]
) -> bool:
    view = view.copy()
    for node in nodes:
        view.remove_node(node.name)
    saved = sum(node.spec.price_per_hour or 0.0 for node in nodes)
    supply = replace(provisioner.supply, spent=provisioner.supply.spent - saved)
    diagnosis = Diagnosis(request, view, replace(provisioner, supply=supply).policy, ())
    return confirm_trial(diagnosis.trial(""), size) is not None


def _is_disposable(node: Node, reader: FleetReader) -> bool:
    """An instance that has not connected since the server's database was restored may hold unrecorded data."""
    facts = reader.facts(node.name)
    if facts is None or facts.epoch < reader.epoch() or node.deleting or node.status.terminate is not None:
        return False
    owners = (reader.find(each.owner) for each in reader.allocations(node=node.name) if not each.service)
    return all(isinstance(job, Job) and _is_replaceable(job, reader) for job in owners) and not reader.data_on(
        node.name
    )


def _is_replaceable(job: Job, reader: FleetReader) -> bool:
    """A job keeps its allocation on a lost node until it has another, in case the node returns."""
    return job.spec.on_disconnect != "hold" and not is_finite_job(job, reader)


def _choose(nodes: Sequence[Node], suffice: Callable[[Sequence[Node]], bool]) -> list[Node]:
    """Given nodes that suffice together, return a subset with none to spare, preferring the earlier ones.

    A dead zone can hold hundreds, so each is found by bisection.
    """
    chosen: list[Node] = []
    end = len(nodes)
    while end and not suffice(chosen):
        end = bisect_left(range(end - 1), True, key=lambda index: suffice([*chosen, *nodes[: index + 1]]))
        chosen.insert(0, nodes[end])
    return chosen
