"""The instance audit, which compares the instances that providers list with the nodes in the store.

An instance of this fleet that has no node is adopted, and then reconciled like any other node. Instances of other
fleets are reported but left alone.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

import structlog

from rmctl.controllers.cloud.effect_keys import LAUNCH_KEY, last_termination
from rmctl.controllers.cloud.instance_description import planned_devices, planned_shape
from rmctl.controllers.cloud.provider_requests import ENDED_ANNOTATION, CloudInstance, MachineRequest, launch_effect
from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.providers.machines.booting import POLL_SECONDS, BootWatch, lacks_zone, record_end, record_zone
from rmctl.controllers.providers.machines.cloud import FLEET_TAG, LISTING_REFUSALS, POOL_TAG, TIER_TAG, CallFailed
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.resources.instants import instant
from rmctl.resources.kinds.cloud_traits import settings_table
from rmctl.resources.kinds.pool import Pool, Tier
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import LaunchRequest
from rmctl.resources.resource import ManagedResource
from rmctl.store import catalogs, effects, events, nodes, pauses, queue, resources
from rmctl.store.capacity import audit_refusals, machines
from rmctl.store.capacity.audit_refusals import AuditRefusal, AuditRefusals
from rmctl.store.capacity.capacity_audit import CapacityFinding
from rmctl.store.cluster import roster, servers
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.machines")
AUDIT_INTERVAL_SECONDS = 300.0


@dataclass(frozen=True)
class RegionListing:
    """A provider's instances in one region. `machines` is None if listing failed, and `problem` has the reason."""

    driver: MachineDriver
    name: str
    machines: Sequence[CloudInstance] | None
    problem: str = ""
    is_refused: bool = False


@dataclass(frozen=True)
class Difference:
    """A discrepancy between a provider and the store. `kind` is one of:

    - orphan: an instance of this fleet has no node
    - ended: a node is waiting for an instance that no longer exists
    - foreign: an instance belongs to another fleet
    - unterminated: an instance still exists although its termination was requested
    - unlisted: the provider's instances could not be listed
    """

    kind: Literal["orphan", "ended", "foreign", "unterminated", "unlisted"]
    node: str
    message: str
    machine: CloudInstance | None = None

    @property
    def finding(self) -> CapacityFinding:
        return CapacityFinding(self.kind, self.node, self.message)


class MachineAudit:
    """Audits instances every few minutes and on demand, and polls booting instances in between.

    The server starts and stops it.
    """

    def __init__(
        self,
        store: Store,
        environment: Environment,
        drivers: Sequence[MachineDriver],
        *,
        every_seconds: float = AUDIT_INTERVAL_SECONDS,
    ) -> None:
        self._store = store
        self._environment = environment
        self._drivers = drivers
        self._every_seconds = every_seconds
        self._writer = RetryingWriter(store, environment)
        self._settle_at: dict[str, float] = {}
        """The monotonic time of each provider's next audit."""
        self._tasks = [self._task_of(driver) for driver in drivers]

    def _task_of(self, driver: MachineDriver) -> PeriodicTask:
        """Each provider has its own task, so that one that hangs does not delay the others."""
        poll = partial(self._poll, driver, BootWatch(self._store, self._writer, [driver]))
        interval_seconds = min(POLL_SECONDS, self._every_seconds)
        return PeriodicTask(self._environment, f"machine-audit-{driver.provider}", poll, interval_seconds)

    def start(self) -> None:
        for task in self._tasks:
            task.start(immediately=True)

    def stop(self) -> None:
        self._writer.stop()
        for task in self._tasks:
            task.stop()

    def prepare(self) -> None:
        """Run one audit before any job is placed, if effects are on hold, as they are after a restore from backup.

        The backup may predate some running instances. Unless they are adopted, the server would launch duplicates.
        """
        with self._store.read() as tx:
            held = pauses.find_hold(tx) is not None
        if held and self._drivers:
            self.settle()

    def compare(self) -> tuple[CapacityFinding, ...]:
        """Return the discrepancies between the providers and the store, without changing anything.

        If the audit could fix any of them, the background audit is triggered immediately.
        """
        listed = self._list(self._drivers)
        with self._store.read() as tx:
            all_differences = [difference for region in listed for difference in differences(tx, region)]
            all_differences += _without_provider(tx, self._drivers)
            lack_zones = any(
                node.spec.provider != "agent" and lacks_zone(node) for node in resources.list_all(tx, "node")
            )
            has_news = lack_zones or bool(_changed_refusals(tx, listed))
        if any(difference.kind in ("orphan", "ended") for difference in all_differences) or has_news:
            self._settle_at.clear()
            for task in self._tasks:
                task.trigger()
        return tuple(difference.finding for difference in all_differences)

    def settle(self) -> tuple[CapacityFinding, ...]:
        """Run an audit: adopt instances that have no node, mark nodes whose instance is gone, and report refusals."""
        return self._settle(self._drivers)

    def _settle(self, drivers: Sequence[MachineDriver]) -> tuple[CapacityFinding, ...]:
        findings: list[CapacityFinding] = []
        listed = self._list(drivers)
        for region in listed:
            findings += self._writer.write(partial(_settle, region=region))
        for driver in drivers:
            self._store_billing_period(driver)
        with self._store.read() as tx:
            changed = _changed_refusals(tx, listed)
        if changed:
            self._writer.write(partial(_store_refusals, listed=listed))
        for finding in findings:
            log.warning(
                "instance audit found a discrepancy", kind=finding.kind, node=finding.node, message=finding.message
            )
        return tuple(findings)

    def _store_billing_period(self, driver: MachineDriver) -> None:
        with suppress(CallFailed):  # the listing reports a file that cannot be loaded
            seconds = driver.billing_period()
            with self._store.read() as tx:
                has_changed = seconds != machines.billing_period(tx, driver.provider)
            if has_changed:
                self._writer.write(partial(machines.set_billing_period, provider=driver.provider, seconds=seconds))

    def _poll(self, driver: MachineDriver, booting: BootWatch) -> None:
        if (now := self._environment.monotonic()) >= self._settle_at.get(driver.provider, -math.inf):
            self._settle_at[driver.provider] = now + self._every_seconds
            self._settle([driver])
        booting.poll()

    def _list(self, drivers: Sequence[MachineDriver]) -> list[RegionListing]:
        """List the instances in every region.

        Compare the result only with store data that is read afterwards. A launch is recorded before it is sent, so
        that data is certain to include the launch of every listed instance.
        """
        with self._store.read() as tx:
            regions = [(driver, name) for driver in drivers for name in _regions(tx, driver)]
        return [_listed(driver, name) for driver, name in regions]


def _without_provider(tx: Tx, drivers: Sequence[MachineDriver]) -> Iterator[Difference]:
    """Yield the providers that have instances, but are no longer in the settings of any server."""
    used = {node.spec.provider for node in resources.list_all(tx, "node")}
    for provider in sorted(used - {"agent", *(driver.provider for driver in drivers)}):
        table = settings_table(provider)
        if not roster.is_configured(tx, table):
            problem = f"the server settings have no [{table}] section"
            yield Difference("unlisted", "", f"{provider}: cannot list instances: {problem}")


def _regions(tx: Tx, driver: MachineDriver) -> list[str]:
    """Return the regions where the provider may have instances."""
    tiers = (tier for pool in resources.list_all(tx, "pool") for tier in pool.spec.tiers)
    named = {tier.region for tier in tiers if tier.kind == driver.provider}
    for node in resources.list_all(tx, "node"):
        if node.spec.provider == driver.provider:
            named |= {node.spec.region, (node.status.provider_id or "").rpartition("/")[0]}
    return sorted(name for name in {driver.region, *named} if name)


def _listed(driver: MachineDriver, name: str) -> RegionListing:
    try:
        return RegionListing(driver, name, driver.list_fleets(name))
    except CallFailed as error:
        return RegionListing(driver, name, None, str(error), is_refused=error.kind in LISTING_REFUSALS)


def _store_refusals(tx: Tx, listed: Sequence[RegionListing]) -> None:
    for pool, refusals in _changed_refusals(tx, listed).items():
        audit_refusals.ROWS.put(tx, pool, refusals)


def _changed_refusals(tx: Tx, listed: Sequence[RegionListing]) -> dict[str, AuditRefusals]:
    """Return the new refusals of the pools whose stored ones are outdated."""
    names = {server.id: server.name for server in servers.list_live(tx)}
    providers = {region.driver.provider for region in listed}
    changed = {}
    for pool in resources.list_all(tx, "pool"):
        stored = audit_refusals.list_of(tx, pool.name)
        own = [refusal for refusal in stored if refusal.server == tx.server and refusal.provider in providers]
        current = [refusal for refusal in stored if refusal not in own and refusal.server in (tx.server, *names)]
        for region in listed:
            if region.machines is not None or not _uses(tx, pool, region):
                continue
            provider = region.driver.provider
            if region.is_refused:
                message = f"{region.problem} (on server {names[tx.server]})" if tx.server in names else region.problem
                current.append(AuditRefusal(server=tx.server, provider=provider, region=region.name, message=message))
            else:  # an outage says nothing about the credentials
                current += [refusal for refusal in own if (refusal.provider, refusal.region) == (provider, region.name)]
        if set(current) != set(stored):
            changed[pool.name] = AuditRefusals(refusals=tuple(current))
    return changed


def _uses(tx: Tx, pool: ManagedResource[Any, Any], region: RegionListing) -> bool:
    """Return True if the pool has a tier in the region, or a node that has outlasted its tier."""
    driver = region.driver
    specs = (node.spec for node in resources.list_all(tx, "node") if node.spec.pool == pool.name)
    named = {spec.region for spec in specs if spec.provider == driver.provider}
    named |= {tier.region for tier in pool.spec.tiers if tier.kind == driver.provider and tier.scale_out == "elastic"}
    return region.name in {name or driver.region for name in named}


def differences(tx: Tx, region: RegionListing) -> Iterator[Difference]:
    """Yield the discrepancies between the provider and the store in one region."""
    yield from _unterminated(tx, region)
    if region.machines is None:
        yield Difference(
            "unlisted", "", f"{region.driver.provider} {region.name}: cannot list instances: {region.problem}"
        )
        return
    existing = [machine for machine in region.machines if machine.exists]
    known = {_launched(tx, node) for node in resources.list_all(tx, "node") if node.spec.provider != "agent"}
    for machine in existing:
        fleet = machine.tags.get(FLEET_TAG, "")
        if fleet != region.driver.fleet:
            ownership = f"belongs to another fleet ({fleet}) and is ignored"
            yield Difference("foreign", machine.node, f"{machine.provider_id} {ownership}", machine)
        elif machine.provider_id not in known and _is_orphan(tx, machine, region.driver.settle_seconds):
            yield _orphan(tx, region, machine)
    listed = {machine.provider_id: machine for machine in region.machines}
    states = {provider_id: machine.state for provider_id, machine in listed.items()}
    for node in resources.list_all(tx, "node"):
        if node.spec.provider == region.driver.provider:
            ended_id = _ended_machine(tx, node, states, region.driver)
            if ended_id and ended_id.startswith(f"{region.name}/"):
                yield Difference("ended", node.name, f"instance {ended_id} no longer exists", listed.get(ended_id))


def _orphan(tx: Tx, region: RegionListing, machine: CloudInstance) -> Difference:
    """Without launch tokens, either of a node's two instances may be the one that joined, so neither is adopted."""
    node = resources.by_uid(tx, machine.effect.partition(":")[0])
    if node is not None and region.driver.traits.lacks_launch_tokens:
        message = (
            f"{machine.provider_id} has the labels of {node.ref}, whose launch returned {node.status.provider_id}; "
            "it is terminated after that node, because either instance may be running the node's jobs"
        )
        return Difference("orphan", node.name, message)
    message = f"{machine.provider_id} was launched by this server but has no node"
    return Difference("orphan", machine.node, message, machine)


def _unterminated(tx: Tx, region: RegionListing) -> Iterator[Difference]:
    """Yield the instances whose termination has failed. If the region could not be listed, assume they still run."""
    running = (
        None if region.machines is None else {machine.provider_id for machine in region.machines if machine.exists}
    )
    for node in resources.list_all(tx, "node"):
        provider_id = node.status.provider_id or ""
        is_here = node.spec.provider == region.driver.provider and provider_id.startswith(f"{region.name}/")
        termination = last_termination(effects.list_of(tx, node.uid)) if is_here and node.status.terminate else None
        if termination is None or not termination.error or not (termination.code or termination.final):
            continue
        if running is None or provider_id in running or termination.state == "rejected":
            message = f"{provider_id} has not been terminated, and may still be billed: {termination.error}"
            yield Difference("unterminated", node.name, message)


def _is_orphan(tx: Tx, machine: CloudInstance, settle_seconds: float) -> bool:
    """Return True if an instance without a node is an orphan, rather than still launching or recently terminated."""
    uid, _, key = machine.effect.partition(":")
    launch = effects.find(tx, uid, key)
    if resources.by_uid(tx, uid) is not None:
        return launch is not None and launch.state == "applied"
    termination = last_termination(effects.list_of(tx, uid))
    is_recent = termination is not None and (termination.completed_at or tx.now) + settle_seconds > tx.now
    return not is_recent


def _launched(tx: Tx, node: ManagedResource[Any, Any]) -> str | None:
    launch = effects.find(tx, node.uid, LAUNCH_KEY)
    return None if launch is None or launch.state != "applied" else launch.external_ref


def _ended_machine(
    tx: Tx, node: ManagedResource[Any, Any], states: Mapping[str, str], driver: MachineDriver
) -> str | None:
    """Return the provider id of the node's instance if it has ended unexpectedly and this is not yet recorded.

    `states` maps each listed instance to its state. A new instance can take a while to appear in listings, so an
    unlisted instance counts as ended only if it was launched more than `settle_seconds` ago, and never if listings
    can be incomplete.
    """
    launch, facts = effects.find(tx, node.uid, LAUNCH_KEY), nodes.facts(tx, node.name)
    if launch is None or launch.state != "applied" or last_termination(effects.list_of(tx, node.uid)) is not None:
        return None
    is_heard = facts is not None and facts.connected and not node.status.is_unresponsive
    if is_heard or _is_end_recorded(node, facts):
        return None
    is_recent = (launch.completed_at or tx.now) + driver.settle_seconds > tx.now
    state = states.get(launch.external_ref or "", "unlisted")
    is_missing = state == "unlisted" and not is_recent and not driver.traits.has_incomplete_listings
    return launch.external_ref if state == "ended" or is_missing else None


def _is_end_recorded(node: ManagedResource[Any, Any], facts: NodeFacts | None) -> bool:
    """Return True if the node is already marked as having lost its instance.

    The mark counts only if it is newer than the node's last heartbeat time, which is reset when the server restarts.
    """
    with suppress(KeyError, ValueError):
        recorded_at = instant(node.annotations[ENDED_ANNOTATION])
        return facts is None or recorded_at > facts.last_heartbeat
    return False


def _settle(tx: Tx, region: RegionListing) -> list[CapacityFinding]:
    findings = []
    for difference in list(differences(tx, region)):
        if difference.kind == "orphan" and difference.machine is not None:
            name = _adopt(tx, region, difference.machine)
            findings.append(CapacityFinding(difference.kind, name, f"{difference.message}: adopted as node/{name}"))
        elif difference.kind == "ended":
            record_end(tx, resources.get(tx, Ref("node", difference.node)), difference.message, difference.machine)
            findings.append(difference.finding)
        elif difference.kind == "unterminated":
            queue.enqueue(
                tx, Ref("node", difference.node)
            )  # also retries terminations that older releases left rejected
            findings.append(difference.finding)
        else:
            findings.append(difference.finding)
    for machine in region.machines or ():
        if machine.exists and machine.tags.get(FLEET_TAG) == region.driver.fleet:
            record_zone(tx, machine)
    return findings


def _adopt(tx: Tx, region: RegionListing, machine: CloudInstance) -> str:
    """Create a node for an orphaned instance, and return the node's name.

    The original node's name and uid are reused if possible, because the instance's agent identifies itself with them.
    If either is taken, the agent cannot join, and the instance is terminated after its startup grace period.
    """
    uid = machine.effect.partition(":")[0]
    is_name_free = (
        bool(machine.node) and not resources.contains(tx, Ref("node", machine.node)) and not effects.list_of(tx, uid)
    )
    suffix = hashlib.sha256(machine.provider_id.encode()).hexdigest()[:8]
    name = machine.node if is_name_free else f"{machine.node[:54] or region.driver.provider}-{suffix}"
    pool, tier = machine.tags.get(POOL_TAG, ""), machine.tags.get(TIER_TAG, "")
    tier_spec = _find_tier(tx, pool, tier)
    supply = Supply({stored.tier: stored.catalog for stored in catalogs.list_current(tx, pool)})
    shape = None if tier_spec is None else supply.shape(tier_spec, machine.instance_type)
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
    new_machine = LaunchRequest(
        name,
        pool,
        tier,
        {key: value for key, value in spec.items() if value or key == "pool"},
        amounts,
        price=None if shape is None else shape.price_per_hour,
    )
    if is_name_free and tier_spec is not None and shape is not None:
        # Without these, no job would fit the node until its agent connects, and another instance would be launched.
        labels = planned_shape(shape, tier_spec.machine).labels
        new_machine = replace(new_machine, labels=labels, devices=planned_devices(shape))
    request = MachineRequest(
        node=name, pool=pool, tier=tier, region=region.name, instance_type=machine.instance_type, image=""
    )
    launch = launch_effect(region.driver.provider, 1, request)
    machines.adopt(tx, new_machine, launch, machine.provider_id, uid if is_name_free and uid else None)
    event = Event("MachineAdopted", f"{machine.provider_id} was launched by this server but had no node")
    events.add(tx, Ref("node", name), resources.get(tx, Ref("node", name)).uid, event)
    return name


def _find_tier(tx: Tx, pool: str, tier: str) -> Tier | None:
    resource = resources.find(tx, Ref("pool", pool)) if pool else None
    return resource.spec.tier(tier) if isinstance(resource, Pool) else None
