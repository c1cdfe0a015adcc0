"""Converts instances, inventories and devices to and from protobuf, for both ends of the agent protocol."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from typing import get_args

from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.counted import check_counted
from rmctl.resources.devices import CLASS, CLASS_RULE, ID, ID_RULE, Device
from rmctl.resources.records.agent_report import Driver, Instance, InstanceState, Inventory, Nic
from rmctl.resources.records.exits import CAUSES
from rmctl.resources.records.floating import MAX_RANK, Rank
from rmctl.resources.records.image_volumes import MAX_PATHS, is_reportable
from rmctl.resources.records.images import DIGEST
from rmctl.resources.records.listeners import MAX_LISTENERS, parse_listeners
from rmctl.resources.records.permissions import PERMISSIONS
from rmctl.resources.records.resource_usage import Consumption

MAX_DEVICES = 256
"""The maximum number of devices per node."""
MAX_NICS = 64
MAX_HANDOVER_BYTES = 64 * 1024
"""The size limit for the payloads that two instances exchange during a handover."""
MAX_IMAGES = 250
MAX_REFERENCE_LENGTH = 512
"""Limits for a node's image list. Longer references and excess images are dropped."""
MAX_CPU_SECONDS = 1e15
MAX_VERSION_LENGTH = 63
MAX_STRING_LENGTH = 128
MAX_PROBLEM_LENGTH = 512
"""Longer names, addresses and messages from a node are truncated."""
MARKER_PREFIX = "RM_AGENT_TOO_OLD_FOR_"
"""Marks a start command's variables that are meant for the agent, not the job. A 0.7.0 server sends more of them."""
INTERACTIVE = f"{MARKER_PREFIX}INTERACTIVE_JOBS"
WRITABLE_DIRECTORY = f"{MARKER_PREFIX}WRITABLE_DIRECTORIES"
"""The protocol has no field for these two features, so the variables turn them on."""
FIRST_RUN = "RMCTL_FIRST_RUN"
"""Tells a job that its earlier attempts were rejected starts."""
CPU_LIST = re.compile(r"[0-9]{1,5}([-,][0-9]{1,5}){0,8191}")
STATES: tuple[InstanceState, ...] = get_args(InstanceState)
TO_WIRE = {name: wire.State.Value(name.upper()) for name in STATES}
FROM_WIRE = {number: name for name, number in TO_WIRE.items()}


def instance_to_wire(facts: Instance) -> wire.Instance:
    message = wire.Instance(
        job_uid=facts.uid,
        job=facts.job,
        instance_id=facts.id,
        instance_key=facts.key,
        attempt=facts.attempt,
        state=TO_WIRE[facts.state],
        pid=facts.pid or 0,
        ports=facts.ports,
        started_at=facts.started_at or 0.0,
        ready_at=facts.ready_at or 0.0,
        at=facts.at,
        ran_seconds=facts.ran_seconds,
        reason=facts.reason,
        not_ready=not facts.ready,
        detail=facts.not_ready_detail,
        handover=facts.handover,
        image_digest=facts.image_digest or "",
        image_volumes=facts.image_volumes[:MAX_PATHS],
        fallback_directory=facts.fallback_directory,
        listeners=facts.listeners,
        cpus=facts.cpus or "",
        unpinned_reason=facts.unpinned_reason or "",
    )
    if not facts.alive:
        message.exit.SetInParent()
        message.exit.cause = facts.cause or ""
        message.exit.cut_connections = facts.cut_connections
        if facts.code is not None:
            message.exit.code = facts.code
        if facts.signal is not None:
            message.exit.signal = facts.signal
    if facts.cpu_seconds or facts.peak_memory_bytes:
        message.consumption.cpu_seconds = facts.cpu_seconds
        message.consumption.peak_memory_bytes = facts.peak_memory_bytes
    return message


def instance_from_wire(message: wire.Instance, node: str, *, now: float) -> Instance:
    """Parse an instance sent by `node`, clamping future times to `now`. Raises ValueError with the field name."""
    state = FROM_WIRE.get(message.state)
    if state is None:
        raise ValueError(f"instance.state: unknown value {message.state}")
    for name in ("job_uid", "instance_id", "instance_key"):
        if not getattr(message, name):
            raise ValueError(f"instance.{name}: required")
    return Instance(
        uid=message.job_uid,
        id=message.instance_id,
        key=message.instance_key,
        node=node,
        attempt=message.attempt,
        state=state,
        pid=message.pid or None,
        ports=tuple(message.ports),
        code=message.exit.code if message.exit.HasField("code") else None,
        signal=message.exit.signal if message.exit.HasField("signal") else None,
        reason=message.reason,
        started_at=_instant("instance.started_at", message.started_at, now) or None,
        ready_at=_instant("instance.ready_at", message.ready_at, now) or None,
        at=_instant("instance.at", message.at, now),
        ran_seconds=max(0.0, _finite("instance.ran_seconds", message.ran_seconds)),
        ready=not message.not_ready,
        not_ready_detail=message.detail,
        job=message.job,
        handover=_handover(message.handover) if message.HasField("handover") else None,
        image_digest=_digest(message.image_digest),
        image_volumes=tuple(path for path in message.image_volumes[:MAX_PATHS] if is_reportable(path)),
        cause=CAUSES.get(message.exit.cause),
        cut_connections=message.exit.cut_connections,
        fallback_directory=message.fallback_directory[:MAX_PROBLEM_LENGTH],
        listeners=tuple(
            map(str, parse_listeners(text[:MAX_STRING_LENGTH] for text in message.listeners[:MAX_LISTENERS]))
        ),
        cpus=_cpu_list(message.cpus),
        unpinned_reason=message.unpinned_reason[:MAX_PROBLEM_LENGTH] or None,
        **(vars(consumption_from_wire(message.consumption)) if message.HasField("consumption") else {}),
    )


def consumption_from_wire(message: wire.Consumption) -> Consumption:
    """Parse a measurement. Impossible values are treated as 0, because they must not block an exit report."""
    cpu_seconds = message.cpu_seconds
    return Consumption(cpu_seconds if 0 < cpu_seconds < MAX_CPU_SECONDS else 0.0, max(0, message.peak_memory_bytes))


def _cpu_list(text: str) -> str | None:
    if text and not CPU_LIST.fullmatch(text):
        raise ValueError(f"instance.cpus: {text[:MAX_STRING_LENGTH]!r} is not a CPU list (example: 2-3,6)")
    return text or None


def _digest(text: str) -> str | None:
    if text and not DIGEST.fullmatch(text):
        raise ValueError(f"instance.image_digest: {text[:MAX_STRING_LENGTH]!r} is not a digest (expected sha256:…)")
    return text or None


def _handover(text: str) -> str:
    if len(text.encode()) > MAX_HANDOVER_BYTES:
        raise ValueError(f"instance.handover: at most {MAX_HANDOVER_BYTES} bytes")
    return text


def inventory_from_wire(message: wire.Inventory, agent_version: str) -> Inventory:
    """Parse an inventory, treating a utilization cap outside (0, 1] as 1. Raises ValueError with the field name."""
    if message.capacity_milli <= 0 or message.cores < 0 or message.memory_mib < 0:
        raise ValueError("inventory: capacity must be greater than 0; cores and memory must not be negative")
    try:
        counted = check_counted(dict(sorted(message.counted.items())))
    except ValueError as error:
        raise ValueError(f"inventory.counted: {error}") from None
    cap = message.utilization_cap
    return Inventory(
        capacity_milli=message.capacity_milli,
        cores=message.cores,
        memory_mib=message.memory_mib,
        address=message.address,
        zone=message.zone,
        capabilities=tuple(message.capabilities),
        images=images_from_wire(message.images),
        utilization_cap=cap if math.isfinite(cap) and 0 < cap <= 1 else 1.0,
        agent_version=agent_version,
        labels=dict(message.labels),
        devices=_devices(message.devices),
        machine_id=message.machine_id[:MAX_STRING_LENGTH],
        nics=tuple(_nic(nic) for nic in message.nics[:MAX_NICS]),
        drivers=tuple(
            Driver(driver.id, driver.version[:MAX_VERSION_LENGTH], tuple(driver.kinds)) for driver in message.drivers
        ),
        allowed=tuple(sorted(PERMISSIONS.intersection(message.allowed))),
        problem=message.problem[:MAX_PROBLEM_LENGTH],
        counted=counted,
        cgroup_problem=message.cgroup_problem[:MAX_PROBLEM_LENGTH],
    )


def images_from_wire(references: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({reference for reference in references if len(reference) <= MAX_REFERENCE_LENGTH})[:MAX_IMAGES])


def device_to_wire(device: Device) -> wire.Device:
    message = wire.Device(
        id=device.id,
        attributes=device.attributes,
        unhealthy=not device.healthy,
        unbookable=not device.bookable,
        parent=device.parent or "",
        link_words=device.links,
        **{"class": device.kind},
    )
    if device.numa is not None:
        message.numa = device.numa
    return message


def _devices(messages: Iterable[wire.Device]) -> tuple[Device, ...]:
    devices: dict[str, Device] = {}
    for message in messages:
        kind = getattr(message, "class")
        if not ID.fullmatch(message.id):
            raise ValueError(f"inventory.devices.id: {message.id!r} must be {ID_RULE}")
        if not CLASS.fullmatch(kind):
            raise ValueError(f"inventory.devices.class: {kind!r} must be {CLASS_RULE}")
        if message.id in devices:
            raise ValueError(f'inventory.devices: "{message.id}" is listed twice')
        devices[message.id] = Device(
            id=message.id,
            kind=kind,
            attributes=dict(message.attributes),
            healthy=not message.unhealthy,
            bookable=not message.unbookable,
            numa=message.numa if message.HasField("numa") else None,
            parent=message.parent or None,
            links=dict.fromkeys(message.links, "NV") | dict(message.link_words),
        )
    if len(devices) > MAX_DEVICES:
        raise ValueError(f"inventory.devices: at most {MAX_DEVICES}")
    return tuple(devices.values())


def _nic(message: wire.Nic) -> Nic:
    addresses = tuple(address[:MAX_STRING_LENGTH] for address in message.addresses[:MAX_NICS])
    return Nic(message.name[:MAX_STRING_LENGTH], addresses, max(message.speed_mbit, 0))


def _instant(field: str, value: float, now: float) -> float:
    return min(_finite(field, value), now)


def _finite(field: str, value: float) -> float:
    if not math.isfinite(value):
        raise ValueError(f"{field}: expected a finite number")
    return value


def rank_from_wire(message: wire.Rank) -> Rank:
    rank = min(max(message.rank, 0), MAX_RANK)
    return Rank(message.ip[:MAX_STRING_LENGTH], rank, tuple(message.instances), message.held, message.stopped)


def rank_to_wire(rank: Rank) -> wire.Rank:
    return wire.Rank(ip=rank.ip, rank=rank.rank, instances=rank.instances, held=rank.held, stopped=rank.stopped)
