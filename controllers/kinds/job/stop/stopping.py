"""Stops obsolete instances, waits for them to exit, and only then releases their capacity."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rmctl.controllers.fleet.node_loss import fenced
from rmctl.controllers.kinds.job.core import effects, instances, messages, restart_fields
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import (
    NodeLost,
    Running,
    StartSent,
    report_due,
    start_of,
    unconfirmed_starts,
)
from rmctl.controllers.kinds.job.core.life import HEARD, RELEASABLE, REPLACEABLE, Life, life_without_allocation
from rmctl.controllers.kinds.job.core.restart_policy import RESTART_BACKOFF_SECONDS
from rmctl.controllers.kinds.job.core.transitions import to_stopping
from rmctl.controllers.kinds.job.core.view import JobView
from rmctl.controllers.kinds.job.stop import open_requests, warning
from rmctl.controllers.messages import node_lost_command
from rmctl.controllers.workloads.expansion.bundle_jobs import INSTANCE_FINALIZER
from rmctl.resources import deletion
from rmctl.resources.commands import Name, quoted
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import next_after, utc_time
from rmctl.resources.kinds.job import DisruptionCause
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.resources.records.effect_kinds import SIGNAL_JOB, STOP_JOB
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed

UNFENCED = "it was started before onDisconnect was set to stop, so its node will not stop it"


class LiveInstance(NamedTuple):
    """An instance that may be alive."""

    instance: str
    node: str


def request_stops(builder: DecisionBuilder, *, kill: frozenset[str]) -> DecisionBuilder:
    """Stop the obsolete instances, and cancel start commands that may not have reached an agent.

    Instances in `kill` have already been asked to stop, and get no further grace period. Instances in
    `status.pendingStops` are skipped until they have left other jobs' ready lists, and their dependents have exited.
    """
    view = builder.view
    keep = builder.protected_instances | {stop.instance for stop in builder.status.pending_stops}
    stops: list[Effect] = []
    cancel: list[str] = []
    for allocation in view.allocations:
        state = builder.states[allocation.instance]
        start = start_of(view, allocation.instance)
        is_lost = _has_lost_its_node(builder, allocation.instance)
        open_start = start is not None and not (start.final or start.cancelled)
        if start is not None and open_start and (is_lost or allocation.instance not in keep):
            cancel.append(start.key)
        started = isinstance(state, Running) or (isinstance(state, StartSent) and start and start.final)
        if allocation.instance not in keep and started and not is_lost:
            stops += _stop(builder, allocation.instance, allocation.node, kill=allocation.instance in kill)
    for row in unwanted_instances(view):
        if row.id not in keep and view.node(row.node).connected:
            stops += _stop(builder, row.id, row.node, kill=row.id in kill)
            builder = _retry_rejected_stop(builder, row.id)
    cancel += _stops_on_lost_nodes(builder)
    signals = (r for r in view.effects.values() if r.kind == SIGNAL_JOB and not (r.final or r.cancelled))
    cancel += [record.key for record in signals if record.request["instance"] not in keep]
    return builder.adding(effects=stops, cancel=cancel) if stops or cancel else builder


def _stop(builder: DecisionBuilder, instance: str, node: str, *, kill: bool) -> Iterator[Effect]:
    """Yield the instance's stop command, unless it has already been sent.

    A rejected stop is retried after a delay. If `kill` is true, the stop is sent again without a grace period.
    A stop that must no longer wait for open requests, or after a warning, is sent again too.
    """
    key = instances.parse_id(instance)
    sent = instances.stops_of(builder.view, instance)
    refused = [record for record in sent if record.state == "rejected"]
    if len(sent) > len(refused):
        if kill and not any("graceSeconds" in record.request for record in sent):
            yield effects.stop(builder.job, key, node, previous_stops=len(sent), kill=True)
        elif open_requests.must_interrupt(builder, instance, node) or warning.must_interrupt(builder, instance):
            yield effects.stop(builder.job, key, node, previous_stops=len(sent))
        return
    if refused and builder.now < max(r.completed_at or r.created_at for r in refused) + RESTART_BACKOFF_SECONDS[0]:
        return
    warn_seconds = warning.seconds_for(builder, instance, node)
    drain = open_requests.drain_for(builder, instance, node)
    yield effects.stop(builder.job, key, node, previous_stops=len(refused), warn_seconds=warn_seconds, drain=drain)


def _stops_on_lost_nodes(builder: DecisionBuilder) -> list[str]:
    """Return the keys of pending stop commands for lost nodes, which would block deletion unless cancelled."""
    view = builder.view
    stops = [record for record in view.effects.values() if record.kind == STOP_JOB]
    if not stops:
        return []
    lost = {instance for instance in builder.states if _has_lost_its_node(builder, instance)}
    lost |= {row.id for row in unwanted_instances(view) if _life(builder, row.id, row.node) in REPLACEABLE}
    return [r.key for r in stops if r.request["instance"] in lost and not (r.final or r.cancelled)]


def unwanted_instances(view: JobView) -> list[Instance]:
    """Return live instances without an allocation, such as old instances on a lost node that came back."""
    allocated = {allocation.instance for allocation in view.allocations}
    return [row for row in view.instances if row.alive and row.id not in allocated]


def live_allocations(builder: DecisionBuilder) -> list[LiveInstance]:
    """Return the instances that hold capacity and may be alive."""
    return [
        LiveInstance(allocation.instance, allocation.node)
        for allocation in builder.view.allocations
        if builder.life(allocation.instance) not in RELEASABLE
    ]


def blocking_instances(builder: DecisionBuilder) -> list[LiveInstance]:
    """Return the older instances that must end before a new one starts.

    Two instances may run concurrently only while a node is partitioned, and only with `onDisconnect: replace`. The
    job's current policy applies, not the policy under which the older instance was abandoned.
    """
    view = builder.view
    older = [LiveInstance(row.id, row.node) for row in unwanted_instances(view)]
    if builder.job.spec.on_disconnect == "replace":
        return [live for live in older if _life(builder, *live) == "ending"]
    older += [LiveInstance(start.request["instance"], start.target) for start in unconfirmed_starts(view)]
    return [live for live in older if _life(builder, *live) != "ended"]


def defer_for_older_instance(builder: DecisionBuilder, cause: DisruptionCause) -> DecisionBuilder | None:
    """Defer a restart whose new instance would have to wait for a disconnected node. Return None if it would not."""
    unreachable = (live for live in blocking_instances(builder) if not builder.view.node(live.node).connected)
    node = next((live.node for live in unreachable if live.instance not in builder.states), None)
    if node is None:
        return None
    message = (
        f"an older instance may still be running on {node}, and with onDisconnect: {builder.job.spec.on_disconnect} "
        f"no new instance can start until {node} returns. "
        f"If that machine is down for good, run {quoted('node lost', Name(Ref('node', node)))}"
    )
    return builder.deferring(cause, "WaitingForNode", message, Ref("node", node))


def wait_for_stop(builder: DecisionBuilder, live: Sequence[LiveInstance]) -> DecisionBuilder:
    """Report the first older instance that is still stopping. The next instance starts once all have ended."""
    instance, node = live[0]
    builder = builder.releasing_allocations().transition(to_stopping).with_status(node=node, instance_id=instance)
    if builder.view.node(node).silent:
        ready = condition("Ready", None, "NodeSilent", f"is stopping on {node}{_silent_node(builder, live[0])}")
    else:
        restart_note = " and will then restart" if builder.job.spec.active and not builder.status.verdict else ""
        note = " because it has reached its endDateTime" if builder.status.ended else restart_note
        ready = condition("Ready", False, "Stopping", f"is stopping on {node}{note}")
    return await_exits(builder, live).report(ready, placed_on=node)


def delete(builder: DecisionBuilder) -> DecisionBuilder:
    """Stop every instance, wait until all have ended, release their capacity, then remove the finalizer."""
    view = builder.view
    ended = tuple(c for c in view.allocations if builder.life(c.instance) in RELEASABLE)
    holders = live_allocations(builder)
    unallocated = [
        LiveInstance(row.id, row.node)
        for row in unwanted_instances(view)
        if _life(builder, row.id, row.node) not in REPLACEABLE
    ]
    live = holders + unallocated
    builder = changed(builder, ended_allocations=ended).releasing_allocations()
    if not live:
        return _deleted(builder)
    node = live[0].node
    progress = f"stopping on {node}"
    if view.node(node).silent:
        progress += _silent_node(builder, live[0])
        builder = builder.blocked_by("Deleting", progress)
    ready = condition("Ready", False, "Deleting", deletion.progress(progress))
    stopping = await_exits(builder, live).transition(to_stopping).transition(restart_fields.end_delay)
    return stopping.with_status(node=node).report(ready, placed_on=holders[0].node if holders else None)


def _deleted(builder: DecisionBuilder) -> DecisionBuilder:
    finalizers = builder.job.finalizers
    volume_node = builder.job.volume_node
    if volume_node is not None:  # its volumes may have kept an idle cloud instance from being terminated
        builder = builder.adding(enqueue=(Ref("node", volume_node),))
    builder = builder.without_instance().transition(to_stopping).transition(restart_fields.end_delay)
    ready = condition("Ready", False, "Deleting", deletion.DELETING_PREFIX)
    may_return = any(row.alive for row in builder.view.instances)
    if may_return and not all(record.final for record in builder.view.effects.values()):
        return builder.report(ready)  # while the job exists, only it can stop an instance whose node returns
    if INSTANCE_FINALIZER in finalizers:
        builder = builder.adding(events=(Event("JobDeleted", "all instances have ended; capacity released"),))
    remaining = tuple(name for name in finalizers if name != INSTANCE_FINALIZER)
    return builder.report(ready, finalizers=remaining)


def silent_condition(builder: DecisionBuilder, instance: str, node: str, verb: str) -> Condition | None:
    """Return Ready=Unknown for a job on an unresponsive or lost node, or None if the node is responding."""
    if not builder.view.node(node).silent:
        return None
    return condition("Ready", None, "NodeSilent", f"{verb} {node}, which {describe_silence(builder, instance, node)}")


def describe_silence(builder: DecisionBuilder, instance: str, node: str) -> str:
    """Describe an unresponsive or lost node, as a clause that follows its name."""
    state = builder.view.node(node)
    if state.is_ending:
        return "is being terminated by its provider; waiting for that to finish"
    if not state.lost:
        return f"has not responded since {utc_time(state.silent_since or builder.now)}"
    if builder.give_up_at is not None and instance == builder.wanted:
        return messages.awaiting_lost_node(node, builder.give_up_at)
    if builder.life(instance) == "presumedLost":
        return "is lost; waiting for it to return, or until a replacement can start"
    unfenced = f"; {UNFENCED}" if _unfenced(builder, instance) else ""
    return f"is lost{unfenced}; waiting for it to return, or for {node_lost_command(node)}"


def _silent_node(builder: DecisionBuilder, live: LiveInstance) -> str:
    """Return a message suffix that says what a stop on an unresponsive node is waiting for."""
    command = node_lost_command(live.node)
    if builder.view.node(live.node).lost or builder.view.node(live.node).is_ending:
        return f", which {describe_silence(builder, *live)}"
    if builder.job.spec.on_disconnect == "hold" or _unfenced(builder, live.instance):
        return f", which is not responding; waiting for it to return, or for {command}"
    return f", which is not responding; waiting until it is declared lost, or for {command}"


def _unfenced(builder: DecisionBuilder, instance: str) -> bool:
    """Return True if `onDisconnect` is `stop`, but the instance was started under a different policy."""
    return builder.job.spec.on_disconnect == "stop" and not fenced(start_of(builder.view, instance))


def _has_lost_its_node(builder: DecisionBuilder, instance: str) -> bool:
    if builder.lives[instance] in HEARD:
        return False
    return isinstance(builder.states[instance], NodeLost) or builder.life(instance) == "presumedLost"


def _life(builder: DecisionBuilder, instance: str, node: str) -> Life:
    return life_without_allocation(instance, builder.view.node(node), builder.job.spec, builder.view, builder.now)


def await_report(builder: DecisionBuilder, start: EffectRecord) -> DecisionBuilder:
    """Wait for the report of a started instance. If it is overdue, the instance is missing once its node is back."""
    if start.state != "applied":
        return builder
    due = report_due(start)
    return builder.requeue_at(due) if builder.now < due else builder.waiting("Instance", Ref("node", start.target))


def await_exits(builder: DecisionBuilder, live: Sequence[LiveInstance]) -> DecisionBuilder:
    """Wait for what the agents do not report: a node's return, or the time to retry a rejected stop."""
    view = builder.view
    for instance, node in live:
        if not view.node(node).connected or instance not in builder.states:
            builder = builder.waiting("Instance", Ref("node", node))
        if isinstance(state := builder.states.get(instance), StartSent):
            builder = await_report(builder, state.record)
        builder = _retry_rejected_stop(builder, instance)
    return builder


def _retry_rejected_stop(builder: DecisionBuilder, instance: str) -> DecisionBuilder:
    refused = (record for record in instances.stops_of(builder.view, instance) if record.state == "rejected")
    retries = ((record.completed_at or record.created_at) + RESTART_BACKOFF_SECONDS[0] for record in refused)
    return builder.requeue_at(next_after(builder.now, retries))
