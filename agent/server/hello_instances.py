"""Lists the node's instances for a Hello, and postpones the task results that would make it too large."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rmctl.agent.jobs.slot import Send, SlotInstance
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import instance_to_wire
from rmctl.resources.records.agent_report import Instance

MAX_RESULT_BYTES = 512 * 1024
"""A few hundred slots with full batches would exceed the message size limit, and the agent could never reconnect."""


class HelloListing(NamedTuple):
    """After the Welcome, the agent must report the `postponed_exits` again."""

    instances: list[wire.Instance]
    postponed_exits: list[Instance]


def list_instances(supervisor: Supervisor, send: Send) -> HelloListing:
    """A slot whose results are postponed is listed as stopping if it has exited, because an exit settles its tasks."""
    instances, exits, result_bytes = [], [], 0
    for facts in supervisor.list_reportable():
        message = instance_to_wire(facts)
        instance = supervisor.find(facts.id)
        if instance is not None and facts.alive:
            message.stamp = instance.request.stamp
        if isinstance(instance, SlotInstance):
            progress = instance.report_in_hello()
            result_bytes += progress.ByteSize()
            is_postponed = result_bytes > MAX_RESULT_BYTES and bool(progress.results)
            if is_postponed and facts.alive:
                send(wire.Up(progress=progress))
            elif is_postponed:
                exits.append(facts)
                message = instance_to_wire(replace(facts, state="stopping"))
            message.progress.CopyFrom(progress)
            if is_postponed:
                del message.progress.results[:]
        instances.append(message)
    return HelloListing(instances, exits)
