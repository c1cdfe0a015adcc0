"""The audit of machines: compares those that providers list with the nodes that the store has for them, both ways.

Machines of this fleet without a node get one, whose passes then decide on them as on any other. Those of other fleets
are named and left alone.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import structlog

from rmctl.controllers.machine_effects import LAUNCH_KEY, last_termination
from rmctl.controllers.machine_requests import ENDED_ANNOTATION, Machine, MachineRequest, launch_effect
from rmctl.controllers.providers.machines.booting import POLL_SECONDS, BootWatch, lacks_zone, record_end, record_zone
from rmctl.controllers.providers.machines.cloud import FLEET_TAG, POOL_TAG, TIER_TAG, CallFailed
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.controllers.supply import Supply
from rmctl.resources.instants import instant
from rmctl.resources.kinds.pool import InstanceShape, Pool
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import NewMachine
from rmctl.resources.resource import Resource
from rmctl.store import catalogs, effects, events, nodes, pauses, queue, resources
from rmctl.store.capacity import machines
from rmctl.store.capacity.capacity_audit import Finding
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.machines")
EVERY_SECONDS = 300.0


@dataclass(frozen=True)
class Region:
    """The machines that a provider lists in one region; None if it could not be asked, for the reason in `problem`."""

    driver: MachineDriver
    name: str
    machines: Sequence[Machine] | None
    problem: str = ""


@dataclass(frozen=True)
class Difference:
    """`kind` is one of:

    - orphan: a machine of this fleet has no node
    - ended: a node waits for a machine that does not exist any more
    - foreign: a machine belongs to another fleet
    - unterminated: an instance still exists although its termination was requested
    - unlisted: the provider could not be asked
    """

    kind: Literal["orphan", "ended", "foreign", "unterminated", "unlisted"]
    node: str
    message: str
    machine: Machine | None = None

    @property
    def finding(self) -> Finding:
        return Finding(self.kind, self.node, self.message)


class MachineAudit:
    """Compares by itself every few minutes, and whenever it is asked to. In between it polls booting instances.

    The server starts and stops it.
    """

    def __init__(
        self,
        store: Store,
        environment: Environment,
        drivers: Sequence[MachineDriver],
        *,
        every_seconds: float = EVERY_SECONDS,
    ) -> None:
        self._store = store
        self._environment = environment
        self._drivers = drivers
        self._every_seconds = every_seconds
        self._patience = RetryingWriter(store, environment)
        self._booting = BootWatch(store, self._patience, drivers)
        self._settle_at = -math.inf
        self._task = PeriodicTask(environment, "machine-audit", self._poll, min(POLL_SECONDS, every_seconds))

    def start(self) -> None:
        if self._drivers:
            self._task.start(immediately=True)

    def stop(self) -> None:
        self._patience.stop()
        self._task.stop()

    def prepare(self) -> None:
        """Settle once before anything is placed if effects are held, as on a restored server.

        Its store may be older than its machines, and would order them again.
        """
        with self._store.read() as tx:
            held = pauses.find_hold(tx) is not None
        if held and self._drivers:
            self.settle()

    def compare(self) -> tuple[Finding, ...]:
        """The differences, without a change. They are settled by the task, which does not wait for its time."""
        listed = self._list()
        with self._store.read() as tx:
            found = [one for region in listed for one in differences(tx, region)]
            lack_zones = any(
                node.spec.provider != "agent" and lacks_zone(node) for node in resources.list_all(tx, "node")
            )
        if any(one.kind in ("orphan", "ended") for one in found) or lack_zones:
            self._settle_at = -math.inf
            self._task.trigger()
        return tuple(one.finding for one in found)

    def settle(self) -> tuple[Finding, ...]:
        """Compare, adopt the machines without a node, and give up the nodes without a machine."""
        found: list[Finding] = []
        for region in self._list():
            found += self._patience.write(partial(_settle, region=region))
        for one in found:
            log.warning("machines differ from the store", kind=one.kind, node=one.node, message=one.message)
        return tuple(found)

    def _poll(self) -> None:
        if (now := self._environment.monotonic()) >= self._settle_at:
            self._settle_at = now + self._every_seconds
            self.settle()
        self._booting.poll()

    def _list(self) -> list[Region]:
        """Before the records are read: a machine is on record before it is launched."""
        with self._store.read() as tx:
            wanted = [(driver, name) for driver in self._drivers for name in _regions(tx, driver)]
        return [_listed(driver, name) for driver, name in wanted]


def _regions(tx: Tx, driver: MachineDriver) -> list[str]:
    """Where the machines of the provider may be."""
    tiers = (tier for pool in resources.list_all(tx, "pool") for tier in pool.spec.tiers)
    named = {tier.region for tier in tiers if tier.kind == driver.provider}
    for node in resources.list_all(tx, "node"):
        if node.spec.provider == driver.provider:
            named |= {node.spec.region, (node.status.provider_id or "").rpartition("/")[0]}
    return sorted(name for name in {driver.region, *named} if name)


def _listed(driver: MachineDriver, name: str) -> Region:
    try:
        return Region(driver, name, driver.list_fleets(name))
    except CallFailed as failed:
        return Region(driver, name, None, str(failed))


def differences(tx: Tx, region: Region) -> Iterator[Difference]:
    """What the provider and the store disagree about, in one region."""
    yield from _unterminated(tx, region)
    if region.machines is None:
        yield Difference("unlisted", "", f"{region.driver.provider} {region.name}: not compared: {region.problem}")
        return
    standing = [one for one in region.machines if one.stands]
    known = {_launched(tx, node) for node in resources.list_all(tx, "node") if node.spec.provider != "agent"}
    for machine in standing:
        fleet = machine.tags.get(FLEET_TAG, "")
        if fleet != region.driver.fleet:
            of = f"belongs to another fleet, {fleet}, and is left alone"
            yield Difference("foreign", machine.node, f"{machine.provider_id} {of}", machine)
        elif machine.provider_id not in known and _is_orphan(tx, machine, region.driver.settle_seconds):
            yield Difference(
                "orphan", machine.node, f"{machine.provider_id} was launched by this server and has no node", machine
            )
    listed = {machine.provider_id: machine for machine in region.machines}
    states = {provider_id: machine.state for provider_id, machine in listed.items()}
    for node in resources.list_all(tx, "node"):
        if node.spec.provider == region.driver.provider:
            gone = _ended_machine(tx, node, states, region.driver.settle_seconds)
            if gone and gone.startswith(f"{region.name}/"):
                yield Difference("ended", node.name, f"its machine {gone} does not exist any more", listed.get(gone))


def _unterminated(tx: Tx, region: Region) -> Iterator[Difference]:
    """Failed terminations. If the region cannot be listed, their instances may well be running."""
    running = None if region.machines is None else {one.provider_id for one in region.machines if one.stands}
    for node in resources.list_all(tx, "node"):
        provider_id = node.status.provider_id or ""
        is_here = node.spec.provider == region.driver.provider and provider_id.startswith(f"{region.name}/")
        termination = last_termination(effects.list_of(tx, node.uid)) if is_here and node.status.terminate else None
        if termination is None or not termination.error:
            continue
        if running is None or provider_id in running or termination.state == "rejected":
            message = f"{provider_id} has not been terminated, and may still be billed: {termination.error}"
            yield Difference("unterminated", node.name, message)


def _is_orphan(tx: Tx, machine: Machine, settle_seconds: float) -> bool:
    """Whether an instance without a node is an orphan, rather than still being launched or just terminated."""
    uid, _, key = machine.effect.partition(":")
    order = effects.find(tx, uid, key)
    if resources.by_uid(tx, uid) is not None:
        return order is not None and order.state == "applied"
    ended = last_termination(effects.list_of(tx, uid))
    lately = ended is not None and (ended.completed_at or tx.now) + settle_seconds > tx.now
    return not lately


def _launched(tx: Tx, node: Resource[Any, Any]) -> str | None:
    order = effects.find(tx, node.uid, LAUNCH_KEY)
    return None if order is None or order.state != "applied" else order.external_ref


def _ended_machine(tx: Tx, node: Resource[Any, Any], states: Mapping[str, str], settle_seconds: float) -> str | None:
    """The id of the machine that the node should have, if it has ended. A new one may not be listed yet.

    `states` are those of the listed machines.
    """
    order, facts = effects.find(tx, node.uid, LAUNCH_KEY), nodes.facts(tx, node.name)
    if order is None or order.state != "applied" or last_termination(effects.list_of(tx, node.uid)) is not None:
        return None
    if (facts is not None and facts.connected) or _is_end_recorded(node, facts):
        return None
    young = (order.completed_at or tx.now) + settle_seconds > tx.now
    state = states.get(order.external_ref or "", "unlisted")
    return order.external_ref if state == "ended" or (state == "unlisted" and not young) else None


def _is_end_recorded(node: Resource[Any, Any], facts: NodeFacts | None) -> bool:
    """A node ignores a record that predates its last heartbeat, and every server start resets that time."""
    with suppress(KeyError, ValueError):
        recorded_at = instant(node.annotations[ENDED_ANNOTATION])
        return facts is None or recorded_at > facts.last_heartbeat
    return False


def _settle(tx: Tx, region: Region) -> list[Finding]:
    found = []
    for one in list(differences(tx, region)):
        if one.kind == "orphan" and one.machine is not None:
            name = _adopt(tx, region, one.machine)
            found.append(Finding(one.kind, name, f"{one.message}: adopted as node/{name}"))
        elif one.kind == "ended":
            record_end(tx, resources.get(tx, Ref("node", one.node)), one.message, one.machine)
            found.append(one.finding)
        elif one.kind == "unterminated":
            queue.enqueue(tx, Ref("node", one.node))  # nothing else revisits one that an earlier release left rejected
            found.append(one.finding)
        else:
            found.append(one.finding)
    for machine in region.machines or ():
        if machine.stands and machine.tags.get(FLEET_TAG) == region.driver.fleet:
            record_zone(tx, machine)
    return found


def _adopt(tx: Tx, region: Region, machine: Machine) -> str:
    """Create the node of a machine, under its own name and uid if they are free: its agent knows these.

    If they are not, its agent is refused, and the machine ends once its startup grace has passed.
    """
    uid = machine.effect.partition(":")[0]
    free = bool(machine.node) and not resources.contains(tx, Ref("node", machine.node)) and not effects.list_of(tx, uid)
    suffix = hashlib.sha256(machine.provider_id.encode()).hexdigest()[:8]
    name = machine.node if free else f"{machine.node[:54] or region.driver.provider}-{suffix}"
    pool, tier = machine.tags.get(POOL_TAG, ""), machine.tags.get(TIER_TAG, "")
    shape = _shape(tx, pool, tier, machine.instance_type)
    spec: dict[str, Any] = {
        "pool": pool,
        "tier": tier,
        "provider": region.driver.provider,
        "instanceType": machine.instance_type,
        "region": region.name,
        "zone": machine.zone,
    }
    amounts = {} if shape is None else {"vcpu": round(shape.total_capacity * 1000), "cores": shape.total_cores}
    amounts |= {} if shape is None else {"memory": shape.memory_mib}
    new = NewMachine(
        name,
        pool,
        tier,
        {key: value for key, value in spec.items() if value or key == "pool"},
        amounts,
        price=None if shape is None else shape.price_per_hour,
    )
    request = MachineRequest(
        node=name, pool=pool, tier=tier, region=region.name, instance_type=machine.instance_type, image=""
    )
    order = launch_effect(region.driver.provider, 1, request)
    machines.adopt(tx, new, order, machine.provider_id, uid if free and uid else None)
    event = Event("MachineAdopted", f"{machine.provider_id} was launched by this server and had no node")
    events.add(tx, Ref("node", name), resources.get(tx, Ref("node", name)).uid, event)
    return name


def _shape(tx: Tx, pool: str, tier: str, instance_type: str) -> InstanceShape | None:
    """The shape of the machine, as its tier describes it."""
    found = resources.find(tx, Ref("pool", pool)) if pool else None
    described = found.spec.tier(tier) if isinstance(found, Pool) else None
    supply = Supply({stored.tier: stored.catalog for stored in catalogs.list_current(tx, pool)})
    return None if described is None else supply.shape(described, instance_type)
