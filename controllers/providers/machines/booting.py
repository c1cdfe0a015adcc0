"""Polls new instances whose agents have not connected yet, or whose zone is unknown.

A provider may accept a launch and terminate the instance seconds later, because of insufficient capacity or a bad
volume key. If an instance keeps running but never connects, only its console output shows why.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from rmctl.controllers.cloud.effect_keys import (
    BOOT_NOTE_ANNOTATION,
    CONSOLE_EVENT,
    END_CODE_ANNOTATION,
    END_MESSAGE_ANNOTATION,
    LAUNCH_KEY,
    ZONE_ANNOTATION,
)
from rmctl.controllers.cloud.provider_requests import ENDED_ANNOTATION, CloudInstance
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.controllers.providers.machines.driver import SETTLE_SECONDS, MachineDriver
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref
from rmctl.resources.quoting import without_terminal_codes
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.event import Event
from rmctl.resources.resource import ManagedResource
from rmctl.store import effects, events, nodes, resources
from rmctl.store.capacity import machines
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store

POLL_SECONDS = 10.0
LISTED_WITHIN_SECONDS = 60.0
CONSOLE_LINES = 15
MAX_LINE_CHARS = 300
MAX_REASON_CHARS = 1000


@dataclass(frozen=True)
class Booting:
    node: Node
    launch: EffectRecord
    provider_id: str
    is_overdue: bool
    """Whether its agent is still awaited, and the instance should by now be listed as running."""
    console_reads_due: int
    """How many times the console should have been read by now.

    It is read once halfway through the tier's provision timeout, and again when the timeout expires.
    """


class BootWatch:
    """Watches booting instances, making one list call per region."""

    def __init__(self, store: Store, writer: RetryingWriter, drivers: Sequence[MachineDriver]) -> None:
        self._store = store
        self._writer = writer
        self._drivers = {driver.provider: driver for driver in drivers}
        self._console_reads: dict[str, int] = {}
        """The number of console reads so far, keyed by provider ID."""

    def poll(self) -> None:
        with self._store.read() as tx:
            booting = [instance for instance in _list_booting(tx) if instance.node.spec.provider in self._drivers]
        regions: defaultdict[tuple[str, str], list[Booting]] = defaultdict(list)
        for instance in booting:
            regions[instance.node.spec.provider, instance.provider_id.rpartition("/")[0]].append(instance)
        for (provider, region), instances in regions.items():
            with suppress(CallFailed):  # the next poll tries again, and the audit reports the region
                self._compare(self._drivers[provider], region, instances)
        reads = {instance.provider_id: self._console_reads.get(instance.provider_id, 0) for instance in booting}
        self._console_reads = reads
        due = next((instance for instance in booting if instance.console_reads_due > reads[instance.provider_id]), None)
        if due is not None:  # one per poll, because a read can take many seconds
            reads[due.provider_id] = due.console_reads_due
            self._read_console(due)

    def _compare(self, driver: MachineDriver, region: str, instances: Sequence[Booting]) -> None:
        listed = {machine.provider_id: machine for machine in driver.list_all(region)}
        for instance in instances:
            machine = listed.get(instance.provider_id)
            if machine is not None and not machine.exists:
                self._writer.write(partial(_record_early_end, uid=instance.node.uid, ended=machine))
            elif machine is not None and lacks_zone(instance.node):
                self._writer.write(partial(record_zone, machine=machine))
            note = _describe_doubt(machine) if driver.traits.has_incomplete_listings and instance.is_overdue else ""
            if note != instance.node.annotations.get(BOOT_NOTE_ANNOTATION, ""):
                self._writer.write(partial(_record_note, uid=instance.node.uid, note=note))

    def _read_console(self, instance: Booting) -> None:
        node = instance.node
        try:
            lines = _tail(self._drivers[node.spec.provider].console_output(instance.provider_id, instance.launch))
        except CallFailed as error:
            lines = [f"(cannot read the console: {error})"]
        if lines:
            message = f"the agent on {node.name} has not connected; last console line: {lines[-1]}"
            payload = {"node": node.name, "tier": node.spec.tier or "", "lines": lines}
            event = Event(CONSOLE_EVENT, message, "Warning", payload)
            self._writer.write(partial(_add_to_pool, pool=node.spec.pool, event=event))


def record_end(tx: Tx, node: ManagedResource[Any, Any], message: str, ended: CloudInstance | None) -> None:
    """Record on the node that its instance no longer exists. `ended` is the instance, if it is still listed."""
    reason = "" if ended is None else ended.message[:MAX_REASON_CHARS]
    details = {END_CODE_ANNOTATION: ended and ended.reason, END_MESSAGE_ANNOTATION: reason}
    annotations = {ENDED_ANNOTATION: rfc3339(tx.now), **{name: value for name, value in details.items() if value}}
    resources.replace(tx, node, annotations={**node.annotations, **annotations})
    events.add(tx, node.ref, node.uid, Event("MachineEnded", f"{message}: {reason}" if reason else message, "Warning"))


def record_zone(tx: Tx, machine: CloudInstance) -> None:
    """Record the instance's zone on its node, unless the zone is already known."""
    node = resources.by_uid(tx, machine.effect.partition(":")[0])
    if isinstance(node, Node) and machine.zone and lacks_zone(node):
        resources.replace(tx, node, annotations={**node.annotations, ZONE_ANNOTATION: machine.zone})


def lacks_zone(node: ManagedResource[Any, Any]) -> bool:
    return not node.spec.zone and ZONE_ANNOTATION not in node.annotations


def _list_booting(tx: Tx) -> Iterator[Booting]:
    for name in machines.list_new(tx, tx.now - SETTLE_SECONDS):
        node = resources.find(tx, Ref("node", name))
        if not isinstance(node, Node) or not (
            _is_awaited(tx, node) or (lacks_zone(node) and node.status.phase == "running")
        ):
            continue
        launch = effects.find(tx, node.uid, LAUNCH_KEY)
        if launch is not None and launch.state == "applied" and launch.external_ref:
            is_overdue = _is_awaited(tx, node) and tx.now >= launch.created_at + LISTED_WITHIN_SECONDS
            yield Booting(node, launch, launch.external_ref, is_overdue, _console_reads_due(tx, node, launch))


def _is_awaited(tx: Tx, node: Node) -> bool:
    is_over = node.status.terminate is not None or ENDED_ANNOTATION in node.annotations
    return not is_over and nodes.facts(tx, node.name) is None


def _console_reads_due(tx: Tx, node: Node, launch: EffectRecord) -> int:
    pool = resources.find(tx, Ref("pool", node.spec.pool))
    tier = pool.spec.tier(node.spec.tier or "") if isinstance(pool, Pool) else None
    if tier is None or not _is_awaited(tx, node):
        return 0
    return sum(tx.now >= launch.created_at + fraction * tier.provision_timeout_seconds for fraction in (0.5, 1.0))


def _describe_doubt(machine: CloudInstance | None) -> str:
    if machine is None:
        return "is not listed by its provider"
    return "is stopped, so its launch may have been cut short" if machine.state == "stopped" else ""


def _record_note(tx: Tx, uid: str, note: str) -> None:
    if node := resources.by_uid(tx, uid):
        others = {key: value for key, value in node.annotations.items() if key != BOOT_NOTE_ANNOTATION}
        resources.replace(tx, node, annotations={**others, BOOT_NOTE_ANNOTATION: note} if note else others)


def _record_early_end(tx: Tx, uid: str, ended: CloudInstance) -> None:
    node = resources.by_uid(tx, uid)
    if isinstance(node, Node) and _is_awaited(tx, node):
        record_end(tx, node, f"instance {ended.provider_id} no longer exists", ended)


def _tail(output: str) -> list[str]:
    lines = (without_terminal_codes(line).rstrip() for line in output.splitlines())
    return [line[:MAX_LINE_CHARS] for line in lines if line][-CONSOLE_LINES:]


def _add_to_pool(tx: Tx, pool: str, event: Event) -> None:
    owner = resources.find(tx, Ref("pool", pool))
    if owner is not None:
        events.add(tx, owner.ref, owner.uid, event)
