"""What can happen to a fleet, where a digit at the end of an event's name selects a job or a node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from rmctl.api.http.operations.switching import request_switch
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.uncordoning import uncordon
from rmctl.api.http.write_rules.migrations import system_fields
from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.failover import SwitchRequest
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.names import Ref, job_display_name
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED
from tests.explore.attempts import Attempt
from tests.explore.scene import BUNDLE, Scene
from tests.simulation import stories
from tests.simulation.model import undoing
from tests.simulation.model.agent import SimAgent
from tests.simulation.traffic.failover_laws import active_role

DAY_SECONDS = 86_400
FLAP_SECONDS = 2


@dataclass(frozen=True)
class Event:
    happen: Callable[[Scene], None]
    is_possible: Callable[[Scene], object]


EVENTS: dict[str, Event] = {}


def event(when: Callable[..., object] = lambda *_, **__: True, *, numbered: bool = False) -> Callable:
    """Register a function as an event. If it is `numbered`, it and `when` also get the argument `index`."""

    def register(happen: Callable[..., None]) -> Callable[..., None]:
        name = happen.__name__.replace("_", "-")
        if numbered:
            for index in (0, 1):
                EVENTS[f"{name}{index}"] = Event(partial(happen, index=index), partial(when, index=index))
        else:
            EVENTS[name] = Event(happen, when)
        return happen

    return register


def _is_running(scene: Scene, index: int) -> bool:
    return scene.names[index] in scene.wanted_jobs and bool(scene.attempts.running(scene.names[index]))


def _is_ready(scene: Scene, index: int) -> bool:
    return scene.names[index] in scene.wanted_jobs and bool(scene.attempts.ready(scene.names[index]))


# Changes to the bundle


@event()
def update(scene: Scene) -> None:
    with scene.editing() as spec:
        _release(scene, spec, "good")


@event()
def update_crash(scene: Scene) -> None:
    with scene.editing() as spec:
        _release(scene, spec, "crash")


@event(lambda scene: not scene.version.startswith("nofit"))
def update_nofit(scene: Scene) -> None:
    with scene.editing() as spec:
        _release(scene, spec, "nofit")


@event(lambda scene: len(scene.jobs) == len(scene.names))
def apply_typo(scene: Scene) -> None:
    """Add a bundle like `app`, whose program no node has."""
    entry = scene.fleet.app["jobs"][0] | {"parameters": {"version": "typo-1", "mistyped": True}}
    scene.apply("typo", {"pool": "local", "jobs": [entry]})


def _release(scene: Scene, spec: Document, quality: str) -> None:
    entry = spec["jobs"][0]
    capacity = scene.fleet.app["jobs"][0]["requirements"]["requiredCapacity"]
    entry["requirements"]["requiredCapacity"] = 64 if quality == "nofit" else capacity
    entry["parameters"]["version"] = f"{quality}-{scene.bundle.generation + 1}"
    entry["parameters"].pop("exits", None)
    if quality == "crash":
        entry["parameters"]["exits"] = 0.5
    _note_jobs_down(scene)


def _note_jobs_down(scene: Scene) -> None:
    serving = {attempt.job for attempt in scene.attempts.ready() if not attempt.is_replaced}
    scene.intent.down_at_release = set(scene.jobs) - serving


@event(lambda scene: scene.bundle.generation > 1)
def undo(scene: Scene) -> None:
    """The user does not name `onDisconnect`, and so still relies on `hold` for a process that is cut off."""
    is_cut_off = any(attempt.is_cut_off and not attempt.is_replaced for attempt in scene.attempts.running())
    _note_jobs_down(scene)
    scene.write(partial(undoing.undo, BUNDLE))
    scene.intent.holds = scene.entry.get("onDisconnect") == "hold" or (scene.intent.holds and is_cut_off)
    _note_removed_jobs(scene)


@event()
def restart(scene: Scene) -> None:
    with scene.editing() as spec:
        spec["restartedAt"] = rfc3339(scene.world.scheduler.now)


@event(lambda scene: not scene.intent.removed)
def shrink(scene: Scene, quality: str | None = None) -> None:
    """Remove the second member or the backup replica."""
    is_reachable = any(not attempt.is_cut_off for attempt in scene.attempts.ready(scene.names[1]))
    is_backup_serving = is_reachable and active_role(scene.bundle) == "backup"
    with scene.editing() as spec:
        spec.pop("resiliencePolicy", None)
        spec.pop("failover", None)
        spec["jobs"][0].pop("count", None)
        if quality is not None:
            _release(scene, spec, quality)
    scene.intent.version_on_trial = scene.version if is_backup_serving else ""
    _note_removed_jobs(scene)


@event(lambda scene: not scene.intent.removed)
def shrink_crash(scene: Scene) -> None:
    shrink(scene, "crash")


def _note_removed_jobs(scene: Scene) -> None:
    is_replicated = "count" in scene.entry or "resiliencePolicy" in scene.bundle.document
    scene.intent.removed = set() if is_replicated else {name for name in scene.names[1:] if name.startswith("app.")}
    _end_protection(scene, scene.intent.protected & scene.intent.removed)


@event(lambda scene: not scene.intent.holds)
def to_hold(scene: Scene) -> None:
    scene.intent.holds = True
    with scene.editing() as spec:
        spec["jobs"][0]["onDisconnect"] = "hold"
        _release(scene, spec, "good")


@event(lambda scene: scene.intent.holds)
def to_replace(scene: Scene) -> None:
    scene.intent.holds = False
    with scene.editing() as spec:
        spec["jobs"][0]["onDisconnect"] = "replace"


# Operations


@event(lambda scene, index: _is_ready(scene, index) and scene.names[index] not in scene.intent.protected, numbered=True)
def protect(scene: Scene, index: int) -> None:
    scene.intent.protected.add(scene.names[index])
    scene.annotate(scene.names[index], PROTECTED_UNTIL, rfc3339(int(scene.world.scheduler.now) + DAY_SECONDS))


@event(lambda scene: scene.intent.protected)
def unprotect(scene: Scene) -> None:
    _end_protection(scene, set(scene.intent.protected))


def _end_protection(scene: Scene, jobs: set[str]) -> None:
    scene.intent.protected -= jobs
    for attempt in scene.attempts.all:
        attempt.is_protected &= attempt.job not in jobs
    for job in sorted(jobs):
        scene.annotate(job, PROTECTED_UNTIL, None)


@event(lambda scene, index: scene.names[index] not in scene.intent.paused, numbered=True)
def pause(scene: Scene, index: int) -> None:
    scene.intent.paused.add(scene.names[index])
    scene.annotate(scene.names[index], PAUSED, "an investigation")


@event(lambda scene, index: not scene.intent.drained, numbered=True)
def drain(scene: Scene, index: int) -> None:
    scene.intent.drained.add(node := scene.nodes[index].name)
    scene.write(lambda tx: drains.request(tx, node, {"timeoutMs": 600_000, "whenEmpty": "keep"}))


def end_maintenance(scene: Scene) -> None:
    """Resume every job, and uncordon every node."""
    for job in sorted(scene.intent.paused):
        scene.annotate(job, PAUSED, None)
    for node in sorted(scene.intent.drained):
        scene.write(lambda tx, node=node: uncordon(tx, node, WriteOptions("rmctl"), "operator", abort_moves=False))
    scene.intent.paused.clear()
    scene.intent.drained.clear()


@event(_is_running, numbered=True)
def migrate(scene: Scene, index: int) -> None:
    scene.displacements += 1
    ref = Ref("migration", f"at-{scene.world.scheduler.monotonic:.0f}", BUNDLE.project)
    spec = {"job": job_display_name(scene.names[index])}

    def create(tx: Tx) -> None:
        labels, finalizers = system_fields(tx, ref, spec)
        resources.create(tx, ref, spec, labels=labels, finalizers=finalizers)

    _request(scene, create)


@event(lambda scene: not scene.intent.removed)
def switch(scene: Scene) -> None:
    role = "backup" if active_role(scene.bundle) == "primary" else "primary"
    _request(scene, lambda tx: request_switch(tx, BUNDLE, SwitchRequest(role=role, by="operator")))


@event(numbered=True)
def backup(scene: Scene, index: int) -> None:
    _request(scene, lambda tx: volume_requests.begin(tx, _volume_of(scene, index), "backup"))


@event(numbered=True)
def move_volume(scene: Scene, index: int) -> None:
    _request(scene, lambda tx: volume_requests.begin(tx, _volume_of(scene, index), "move"))


def _volume_of(scene: Scene, index: int) -> Ref:
    (name,) = scene.jobs[scene.names[index]].spec.volumes.values()
    return Ref("volume", name, BUNDLE.project)


def _request(scene: Scene, work: Callable[[Tx], object]) -> None:
    try:
        scene.write(work)
    except (Problem, volume_requests.VolumeRefused) as refusal:
        scene.log(f"refused  {refusal}")


# Processes


@event(_is_ready, numbered=True)
def flap(scene: Scene, index: int) -> None:
    attempt = scene.attempts.ready(scene.names[index])[-1]
    machine = scene.world.node(attempt.node).machine
    machine.become(attempt.process, ready=False)
    scene.sleep(FLAP_SECONDS)
    if attempt.outcome == "running":
        machine.become(attempt.process, ready=True)


@event(_is_running, numbered=True)
def crash(scene: Scene, index: int) -> None:
    attempt = scene.attempts.running(scene.names[index])[-1]
    scene.world.node(attempt.node).machine.end(attempt.process, "exited", signal=9)


def _list_work(scene: Scene, index: int) -> list[Attempt]:
    on_node = (attempt for attempt in scene.attempts.running() if attempt.node == scene.nodes[index].name)
    return [attempt for attempt in on_node if "seconds" in attempt.process.command.spec.parameters]


@event(_list_work, numbered=True)
def finish(scene: Scene, index: int) -> None:
    """The finite jobs and tasks on a node exit with 0."""
    for attempt in _list_work(scene, index):
        if (slot := attempt.process.slot) is not None:
            slot._finish(slot.task, 0)
        else:
            scene.nodes[index].machine.end(attempt.process, "exited", code=0)


# Nodes, the server and time


@event(lambda scene, index: scene.nodes[index].link.open, numbered=True)
def silence(scene: Scene, index: int) -> None:
    _cut(scene, index, scene.world.silent_seconds)


@event(lambda scene, index: not scene.world.watcher.is_lost(scene.nodes[index].name), numbered=True)
def lose(scene: Scene, index: int) -> None:
    _cut(scene, index, scene.world.lost_seconds + 2)


def _cut(scene: Scene, index: int, seconds: float) -> None:
    _cut_nodes(scene, [scene.nodes[index]], seconds)


def _cut_nodes(scene: Scene, nodes: list[SimAgent], seconds: float) -> None:
    scene.displacements += len(nodes)
    for node in nodes:
        node.link.cut()
        scene.attempts.cut_off(node.name)
    scene.world.disturb(seconds)
    scene.sleep(seconds)


@event(lambda scene: _is_running(scene, 0))
def lose_zone(scene: Scene) -> None:
    """Cut off every cloud instance in job 0's zone."""
    zones = {each.request.node: each.zone for each in scene.world.machines.cloud.live_instances}
    zone = zones.get(scene.attempts.running(scene.names[0])[-1].node)
    _cut_nodes(
        scene, [node for node in scene.world.nodes if zones.get(node.name) == zone], scene.world.lost_seconds + 2
    )


@event()
def silence_spares(scene: Scene) -> None:
    spares = [node for node in scene.world.nodes if node.name in scene.world.watcher.spares.unused()]
    _cut_nodes(scene, spares, scene.world.silent_seconds)


@event()
def idle(scene: Scene) -> None:
    """Let a failing job go through several attempts."""
    scene.sleep(90)


@event(lambda scene: not all(node.link.open for node in scene.world.nodes))
def reconnect(scene: Scene) -> None:
    for node in scene.world.nodes:
        node.link.restore()
    _await_agents(scene)


@event(numbered=True)
def reboot(scene: Scene, index: int) -> None:
    scene.nodes[index].reboot(wiped=False)
    scene.nodes[index].start()
    _await_agents(scene)


@event()
def kill_server(scene: Scene) -> None:
    scene.world.kill_server(scene.world.server)
    scene.world.boot()
    _await_agents(scene)


def _await_agents(scene: Scene) -> None:
    scene.world.disturb()
    scene.sleep(1)
    stories.until(scene.world, 30, lambda: all(node.connected_at for node in scene.world.nodes if node.link.open))


@event(lambda scene: scene.bundle.status.rollout.phase != "idle")
def wait(scene: Scene) -> None:
    """Let a rollout go as far as it can."""
    scene.sleep(20)
