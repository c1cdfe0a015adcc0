"""The `traffic` workload: the `mixed` bundle with failover, a floating address, and an edge with routes."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

from rmctl.api.http.operations.reconcile import request_renewal
from rmctl.api.http.operations.switching import request_switch
from rmctl.api.http.problems import Problem
from rmctl.controllers.kinds.bundle.failover import HELD_UNFIT_SECONDS, HOLD_SECONDS
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.failover import Role, SwitchRequest
from rmctl.resources.names import Ref
from rmctl.resources.status.health import health_of
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.model.machine import READY_LIST, STATE_FILE, always_exits
from tests.simulation.model.vrrp import IP
from tests.simulation.traffic.failover_laws import active_role
from tests.simulation.workloads import features
from tests.simulation.workloads.features import Feature, register
from tests.simulation.workloads.mix import BUNDLE, Mix
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.model.scheduler import SimTask

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = [*features.ACTIONS]
EDGE, ADDRESS, CONSUMER = Ref("edge", "edge"), Ref("address", "ingest"), Ref("bundle", "consumer", "default")
HOST = "app.example.com"
SWITCH_MARGIN_SECONDS = 2.5
OUTAGE_SECONDS = 5.0
RENEWAL_SECONDS = 8.0


class TrafficMix(Mix):
    features = sys.modules[__name__]

    def draw_traits(self) -> None:
        self.others: dict[Ref, Document] = {}
        """The manifests that are applied before the bundle."""
        super().draw_traits()

    def run(self) -> None:
        for ref, manifest in self.others.items():
            self.apply_manifest(ref, manifest)
        super().run()
        if "acme" in self.traits:
            self.finales.append(partial(_renew_without_an_account, self))

    def await_startup(self) -> None:
        """Agents adopt a faster pace only with their next heartbeat."""
        self.world.scheduler.sleep(self.pick(4.0, 8.0, 8.0))


def _others(mix: Mix) -> dict[Ref, Document]:
    return cast("TrafficMix", mix).others


# Traits


@register(TRAITS, 0.85)
def backup(mix: Mix) -> None:
    mix.bundle["resiliencePolicy"] = {"sameNode": mix.pick("forbid", "forbid", "allow")}


@register(TRAITS, 0.4)
def job_address(mix: Mix) -> None:
    _others(mix)[ADDRESS] = {"ip": IP}
    mix.web["address"] = ADDRESS.name


@register(TRAITS, 0.4, excludes=("job_address",))
def count(mix: Mix) -> None:
    mix.web["count"] = 2
    mix.update["maxUnavailable"] = mix.pick(1, 1, 2)


TRAITS += [trait for trait in features.TRAITS if trait.name not in ("count", "backup")]


@register(TRAITS, 0.85, requires=("backup",))
def failover(mix: Mix) -> None:
    mix.bundle["failover"] = {"afterSeconds": mix.pick(2, 4, 4)}
    mix.web["requirements"]["essential"] = mix.pick(False, False, True)


@register(TRAITS, 0.4, requires=("failover",))
def restart_on_demotion(mix: Mix) -> None:
    mix.web["onDemotion"] = "restart"


@register(TRAITS, 0.4, requires=("failover",), excludes=("final_drain",))
def final_failover(mix: Mix) -> None:
    mix.finales.append(partial(_lose_the_active_replica, mix))


def _lose_the_active_replica(mix: Mix) -> None:
    """In a healthy fleet, the standby takes over promptly, and gets the address although the old holder is cut off."""
    world = mix.world
    bundle = world.watcher.latest_owner(BUNDLE)
    jobs = [job for job in world.watcher.jobs.values() if job.owner == bundle.uid and is_service(job.spec)]
    if not isinstance(bundle, Bundle) or bundle.spec.failover is None or (active := bundle.status.active) is None:
        return
    lost = {job.status.node or "" for job in jobs if (job.spec.role, job.spec.entry) == (active.role, "web")}
    standby = {job.status.node for job in jobs if job.spec.role != active.role}
    is_steady = all(ready_instance(job) and not always_exits(job.spec) and not job.status.deferred for job in jobs)
    if not is_steady or lost & standby or "address" in mix.traits:
        return
    is_held = active.reason != "Initial" and world.scheduler.now < active.since + HOLD_SECONDS
    heal = _cut_off(mix, sorted(lost))
    world.counts["final failovers"] += 1
    world.scheduler.sleep(bundle.spec.failover.after_seconds + HELD_UNFIT_SECONDS * is_held + SWITCH_MARGIN_SECONDS)
    if active_role(world.watcher.owners[bundle.uid]) == active.role:
        world.fail(f"{BUNDLE} has not switched, although {sorted(lost)} are cut off")
    world.scheduler.sleep(SWITCH_MARGIN_SECONDS)
    holders = [node.ranks.value for node in world.nodes if node.ranks.held and node.name in standby]
    has_address = any(entry.address for entry in bundle.spec.jobs)  # an undo may have removed it
    if has_address and max(holders, default=0) <= max(world.node(name).ranks.value for name in lost):
        world.fail(f"{ADDRESS} is not held by the new active replica with a rank above those of {sorted(lost)}")
    if "edge_address" in mix.traits and not is_held:
        _check_front_has_left(mix, lost)
    heal()


def _check_front_has_left(mix: Mix, lost: set[str]) -> None:
    """The nodes that have lost their replica are outranked, so they do not keep the edge's address after the split."""
    ranks = {node.name: node.ranks.value for node in mix.world.nodes}
    others = [rank for name, rank in ranks.items() if rank and name not in lost]
    if others and max(others) <= max(ranks[name] for name in lost):
        mix.world.fail(f"{sorted(lost)} have lost their replica, but not {ADDRESS}: {ranks}")


@register(TRAITS, 0.5)
def state_file(mix: Mix) -> None:
    mix.web.setdefault("files", {})[STATE_FILE] = {"text": "${replica.state} ${replica.term}", "fill": True}


@register(TRAITS, 0.25)
def consumer(mix: Mix) -> None:
    """Another bundle lists the ready jobs of the active replica."""
    upstreams = {"each": f"{BUNDLE.name}/web", "ready": True, "text": "${each.address}:${each.port} "}
    entry = a_job_entry("reader", files={READY_LIST: upstreams}, reloadSignal="HUP")
    _others(mix)[CONSUMER] = a_bundle(entry)


@register(TRAITS, 0.5)
def edge(mix: Mix) -> None:
    _others(mix)[EDGE] = {"nodes": "edge=yes"}
    mix.web["routes"] = [{"host": HOST}]


@register(TRAITS, 0.7, requires=("edge",))
def acme(mix: Mix) -> None:
    _others(mix)[EDGE]["acme"] = {"agreeToTerms": True, "directory": "https://ca.invalid/directory"}


def _renew_without_an_account(mix: Mix) -> None:
    """In a healthy fleet, a requested renewal yields one new certificate, although the authority has been rebuilt."""
    world, ref = mix.world, Ref("route", HOST, BUNDLE.project)
    route, before = world.client.write(lambda tx: resources.find(tx, ref)), world.authority.latest.get(HOST)
    if route is None or before is None or health_of(route).reason != "Serving":
        return
    world.counts["final renewals"] += 1
    world.authority.has_lost_account = True
    world.authority.latest[HOST] = replace(before, renew_at=world.scheduler.now)
    for _ in range(2):  # the second request ends the backoff of the first order
        if world.authority.latest[HOST].chain == before.chain:
            world.client.write(lambda tx: request_renewal(tx, ref, "somebody"))
            world.scheduler.sleep(RENEWAL_SECONDS)
    if world.authority.latest[HOST].chain == before.chain:
        world.fail(f"{ref} has not been renewed")


@register(TRAITS, 0.2, requires=("edge",))
def port_route(mix: Mix) -> None:
    mix.web["routes"].append({"listen": "9000/tcp"})


@register(TRAITS, 0.6, requires=("edge",), excludes=("job_address",))
def edge_address(mix: Mix) -> None:
    _others(mix)[ADDRESS] = {"ip": IP}
    _others(mix)[EDGE]["address"] = ADDRESS.name
    mix.finales.append(partial(_lose_every_keepalived, mix))


def _lose_every_keepalived(mix: Mix) -> None:
    """In a healthy fleet, neither the edge nor a route stays Ready once no node can hold the address."""
    world = mix.world
    start = _stop_keepalived(mix, [node.name for node in world.nodes])
    world.counts["final outages"] += 1
    world.scheduler.sleep(OUTAGE_SECONDS)
    for each in (
        world.client.write(lambda tx: (*resources.list_all(tx, "edge"), *resources.list_all(tx, "route"))) or ()
    ):
        if health_of(each).reason == "Serving":
            world.fail(f"{each.ref} is serving, although no node holds {ADDRESS}")
    start()


# Actions


@register(ACTIONS, 5, requires=("backup",))
def switch(mix: Mix) -> None:
    role: Role = mix.pick("backup", "backup", "primary")
    request = SwitchRequest(role=role, force=mix.pick(False, False, True), by="somebody")

    def write(tx: Tx) -> None:
        with suppress(Problem):
            request_switch(tx, BUNDLE, request)

    mix.world.client.write(write)


@register(ACTIONS, 1.5, requires=("backup",))
def remove_backup(mix: Mix) -> None:
    """Remove the backup, which may be the active replica, and sometimes add it again."""
    switch(mix)
    mix.world.scheduler.sleep(1.0)
    removed = [(each, name, each.pop(name)) for each, name in backup_fields(mix) if name in each]
    mix.pick(Mix.apply, features.good_update)(mix)
    if mix.pick(True, False):
        mix.world.scheduler.sleep(mix.pick(0.3, 4.0))
        for document, name, value in removed:
            document[name] = value
        mix.apply()


def backup_fields(mix: Mix) -> list[tuple[Document, str]]:
    return [(mix.bundle, "resiliencePolicy"), (mix.bundle, "failover"), (mix.web, "onDemotion")]


@register(ACTIONS, 5)
def stall_server(mix: Mix) -> None:
    """Suspend the whole process, for less or more than `silentSeconds`."""
    world, seconds = mix.world, mix.pick(1.5, 3.0, 5.0, 10.0)
    server, until, others = world.server, world.scheduler.monotonic + seconds, world.scheduler.stall

    def stall(task: SimTask) -> float:
        is_stalled = server is not None and task.process is server.environment and world.scheduler.monotonic < until
        return until - world.scheduler.monotonic if is_stalled else others(task)

    world.scheduler.stall = stall
    world.stalled_until = until
    if world.cluster is not None:  # the other servers keep running, and see its nodes go silent
        world.cluster.hangs.append((world.scheduler.monotonic, until))
    world.disturb(seconds)
    world.scheduler.sleep(seconds)


@register(ACTIONS, 3)
def restart_agent(mix: Mix) -> None:
    node = mix.pick(*mix.world.nodes)
    node.exit_cleanly()
    mix.world.disturb()
    mix.later(lambda: None if node.up else node.start(), seconds=mix.pick(1.0, 5.0, 12.0))


@register(ACTIONS, 5)
def isolate(mix: Mix) -> None:
    running = mix.pick_process(entry=mix.pick("web", "web", None))
    node = mix.pick(*mix.world.nodes).name if running is None else running[0].name
    mix.later(_cut_off(mix, [node]), seconds=mix.pick(1.0, 3.0, 6.0, 12.0))


def _cut_off(mix: Mix, names: list[str]) -> Callable[[], None]:
    """Cut these nodes off from the server and from the LAN. Returns the function that heals them."""
    world = mix.world

    def heal() -> None:
        for name in names:
            world.node(name).link.restore()
        world.lan.isolated.difference_update(names)
        world.lan.call_election()
        world.disturb()

    for name in names:
        world.node(name).link.cut()
    world.lan.isolated.update(names)
    world.lan.call_election()
    world.disturb()
    return heal


@register(ACTIONS, 5, requires=("edge", "edge_address"))
def stop_keepalived(mix: Mix) -> None:
    everywhere = [node.name for node in mix.world.nodes]
    holders = [node.name for node in mix.world.nodes if node.ranks.held]
    names = mix.pick(everywhere, holders, [name for name in everywhere if name not in holders])
    mix.later(_stop_keepalived(mix, names), seconds=mix.pick(1.0, 6.0, 12.0))


def _stop_keepalived(mix: Mix, names: list[str]) -> Callable[[], None]:
    """Return the function that starts it again."""
    files = [mix.world.node(name).ranks for name in names]

    def run(*, running: bool) -> None:
        for file in files:
            file.run_keepalived(running=running)
        mix.world.disturb()

    run(running=False)
    return partial(run, running=True)


@register(ACTIONS, 3)
def crash_web(mix: Mix) -> None:
    if (running := mix.pick_process(entry="web")) is not None:
        machine, process = running
        machine.end(process, "exited", signal=9)


@register(ACTIONS, 2, requires=("edge",))
def drop_routes(mix: Mix) -> None:
    drain_seconds = mix.web.pop("drainSeconds", None)  # it requires a route
    with mix.temporarily(mix.web, "routes", []):
        mix.apply()
    if drain_seconds is not None:
        mix.web["drainSeconds"] = drain_seconds


@register(ACTIONS, 1.5, requires=("job_address",))
def drop_address(mix: Mix) -> None:
    with mix.temporarily(mix.web, "address", None):
        mix.apply()


@register(ACTIONS, 1.5, requires=("edge",))
def recreate_edge(mix: Mix) -> None:
    stories.write(mix.world, partial(stories.delete, EDGE))
    while any(service.spec.proxy for service in mix.world.watcher.services.current):
        mix.world.scheduler.sleep(1.0)
    mix.apply_manifest(EDGE, _others(mix)[EDGE])


@register(ACTIONS, 4, requires=("edge",))
def rival_claim(mix: Mix) -> None:
    """A second bundle claims the host, which admission would refuse. The first one may let go of it for a while."""
    rival = Ref("bundle", "rival", mix.pick("default", "other"))
    entry = a_job_entry("site", requirements={"requiredCapacity": 0.5, "requiredHostPorts": ["8500+/tcp"]})
    mix.apply_manifest(rival, a_bundle(entry | {"routes": [{"host": HOST}]}))
    mix.world.scheduler.sleep(mix.pick(0.0, 3.0))
    if mix.pick(True, False):
        drop_routes(mix)
    mix.apply_manifest(rival, a_bundle(entry))
