"""The features that the `mixed` profile combines.

To add a feature, write a function and register it.

A *trait* changes what is deployed. Each run selects every trait independently, with that trait's probability. An
*action* is an event that affects the deployment. Each run picks a few of the actions that its traits allow.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from tests.simulation.model import undoing
from tests.simulation.model.images import MISSING_IMAGE
from tests.simulation.model.machine import BAD_TEXT, CONFIG_FILE, READY_LIST, REFUSED_TEXT

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

Step = Callable[["Mix"], None]


@dataclass(frozen=True)
class Feature:
    """`weight` is the probability of a trait, or the relative weight of an action."""

    apply: Step
    weight: float
    requires: tuple[str, ...] = ()
    """Traits that the run must have selected."""
    excludes: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return self.apply.__name__

    def fits(self, traits: set[str]) -> bool:
        return traits.issuperset(self.requires) and traits.isdisjoint(self.excludes)


TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []


def register(
    features: list[Feature], weight: float, *, requires: tuple[str, ...] = (), excludes: tuple[str, ...] = ()
) -> Callable[[Step], Step]:
    def add(step: Step) -> Step:
        features.append(Feature(step, weight, requires, excludes))
        return step

    return add


# Traits, selected and applied in this order


@register(TRAITS, 0.7)
def count(mix: Mix) -> None:
    mix.web["count"] = mix.pick(2, 2, 3)
    mix.update["maxUnavailable"] = mix.pick(1, 1, 2)


@register(TRAITS, 0.2)
def backup(mix: Mix) -> None:
    mix.bundle["resiliencePolicy"] = {"sameNode": mix.pick("forbid", "allow")}
    mix.web["count"] = min(mix.web.get("count", 1), 2)


@register(TRAITS, 0.06)
def all_at_once(mix: Mix) -> None:
    mix.update["strategy"] = "allAtOnce"


@register(TRAITS, 0.25)
def overlap(mix: Mix) -> None:
    mix.web["migrationStrategy"] = "overlap"


@register(TRAITS, 0.3)
def reload(mix: Mix) -> None:
    mix.web |= {"files": {CONFIG_FILE: "first"}, "reloadSignal": "HUP"}


@register(TRAITS, 0.25)
def image(mix: Mix) -> None:
    mix.web |= {"image": "app:1", "container": {"pull": mix.pick("ifMissing", "always")}}


@register(TRAITS, 0.25, requires=("image",), excludes=("overlap",))
def volume(mix: Mix) -> None:
    mix.web["container"]["volumes"] = {"/data": "data"}
    mix.draw_volume_lifetime()


@register(TRAITS, 0.4, requires=("image",), excludes=("overlap", "volume"))
def host_directory(mix: Mix) -> None:
    mix.web["container"]["volumes"] = {"/data": "/srv/web"}


@register(TRAITS, 0.25)
def ready_list(mix: Mix) -> None:
    upstreams = {"each": "web", "ready": True, "text": "${each.address}:${each.port} "}
    mix.add_entry("proxy", files={READY_LIST: upstreams}, reloadSignal="HUP")


@register(TRAITS, 0.25)
def min_ready(mix: Mix) -> None:
    mix.update["minReadySeconds"] = 4


@register(TRAITS, 0.2, requires=("count",))
def canary(mix: Mix) -> None:
    mix.update["canary"] = 1


@register(TRAITS, 0.15)
def undo_on_failure(mix: Mix) -> None:
    mix.update |= {"onFailure": "undo", "minReadySeconds": mix.update.get("minReadySeconds", 3)}
    mix.world.outside.spawn("undo", partial(undoing.watch_guards, mix.world))


@register(TRAITS, 0.12)
def address(mix: Mix) -> None:
    """`web` restarts when `db` moves."""
    mix.add_entry("db")
    mix.web["env"] = {"DB": "${job.db.address}"}


@register(TRAITS, 0.06, excludes=("count",))
def co_located(mix: Mix) -> None:
    mix.add_entry("sidecar", coLocateWith=["web"])


@register(TRAITS, 0.2)
def run_to_completion(mix: Mix) -> None:
    entry = mix.add_entry("batch", runToCompletion=True, parameters={"exits": mix.pick(6, 15, 30), "code": 0})
    _vary_run(mix, entry)


@register(TRAITS, 0.12)
def cron(mix: Mix) -> None:
    schedule = {"cron": "* * * * *", "overlap": mix.pick("skip", "replace")}
    entry = mix.add_entry("report", schedule=schedule, parameters={"exits": mix.pick(4, 12, 25), "code": 0})
    _vary_run(mix, entry)
    mix.world.scheduler.offset += 55 - mix.world.scheduler.now % 60  # overlap the first run with the actions


def _vary_run(mix: Mix, entry: Document) -> None:
    """Expose a finite job to updates of `web` and to address changes of `db`."""
    entry["requirements"]["onRuntimeFailure"] = mix.pick("drop", "avoidSpare")
    if "address" in mix.traits:
        entry["env"] = {"DB": "${job.db.address}"}
    mix.updated.append(entry)


@register(TRAITS, 0.15, excludes=("backup",))
def node_service(mix: Mix) -> None:
    update = {name: value for name, value in mix.update.items() if name != "strategy"}
    job = {"command": ["run"], "parameters": {"version": 0}, "requirements": {"requiredCapacity": 0.5}}
    mix.service = {"pool": "local", "update": update, "job": job}


@register(TRAITS, 0.15)
def final_drain(mix: Mix) -> None:
    mix.finales.append(mix.drain_a_settled_node)


# Actions


@register(ACTIONS, 4)
def good_update(mix: Mix) -> None:
    mix.release()


@register(ACTIONS, 3)
def bad_update(mix: Mix) -> None:
    """The new version crashes before or after it is ready, or never becomes ready."""
    mix.release(mix.pick({"exits": 0.5}, {"exits": 3}, {"unready": 4}))


@register(ACTIONS, 1, excludes=("volume", "host_directory"))
def oversized_update(mix: Mix) -> None:
    requirements = mix.web["requirements"]
    with mix.temporarily(requirements, "requiredCapacity", 64):
        mix.apply()


@register(ACTIONS, 0.7)
def missing_secret(mix: Mix) -> None:
    with mix.temporarily(mix.web, "secretEnv", {"TOKEN": {"secret": "absent", "key": "token"}}):
        mix.apply()


@register(ACTIONS, 2, requires=("image",))
def missing_image(mix: Mix) -> None:
    with mix.temporarily(mix.web, "image", MISSING_IMAGE):
        mix.apply()


@register(ACTIONS, 4, requires=("image",))
def new_image(mix: Mix) -> None:
    mix.web["image"] = f"app:{mix.next_version()}"
    mix.apply()


@register(ACTIONS, 5, requires=("image",))
def moved_tag(mix: Mix) -> None:
    """Push a different image under the same tag, and trigger a job start."""
    mix.world.registry.push(mix.web["image"])
    mix.pick(scale, crash, migrate, restart)(mix)


@register(ACTIONS, 10, requires=("reload",))
def new_file(mix: Mix) -> None:
    mix.web["files"][CONFIG_FILE] = mix.pick(*[f"good {mix.next_version()}"] * 3, BAD_TEXT, REFUSED_TEXT)
    mix.apply()


@register(ACTIONS, 8, requires=("node_service",))
def service_update(mix: Mix) -> None:
    assert mix.service is not None
    mix.service["job"]["parameters"] = {"version": mix.next_version(), **mix.pick({}, {}, {"exits": 0.5})}
    mix.apply_service()


@register(ACTIONS, 8, requires=("canary",))
def promote(mix: Mix) -> None:
    """Release a version, and promote it whether or not its canary has passed."""
    mix.pick(good_update, good_update, bad_update)(mix)
    mix.later(partial(mix.promote, mix.pick(*mix.owners)))


@register(ACTIONS, 1.5)
def undo(mix: Mix) -> None:
    if "image" in mix.traits:
        mix.world.registry.push(mix.web["image"])
    mix.pick(good_update, bad_update)(mix)
    mix.later(partial(mix.world.client.write, partial(undoing.undo, mix.pick(*mix.owners))))


@register(ACTIONS, 1, requires=("count",))
def scale(mix: Mix) -> None:
    if "count" in mix.traits:
        mix.web["count"] = mix.pick(*{1, 2, 3} - {mix.web["count"]})
        mix.apply()


@register(ACTIONS, 1.5)
def restart(mix: Mix) -> None:
    mix.bundle["restartedAt"] = rfc3339(mix.world.scheduler.now)
    mix.apply()


@register(ACTIONS, 0.7)
def restart_job(mix: Mix) -> None:
    """The API rejects this for a running run-to-completion job."""
    mix.patch_job(lambda now: {"restartedAt": rfc3339(now)}, where=lambda job: not job.spec.runs_to_completion)


@register(ACTIONS, 1)
def stop_job(mix: Mix) -> None:
    immediately = mix.pick(True, False)
    mix.patch_job(lambda now: {"active": False} | ({"restartedAt": rfc3339(now)} if immediately else {}))


@register(ACTIONS, 5)
def drain(mix: Mix) -> None:
    mix.movers.drain()
    if mix.pick(True, False):
        mix.later(mix.movers.uncordon)


@register(ACTIONS, 1.5)
def interrupt(mix: Mix) -> None:
    mix.movers.interrupt()


@register(ACTIONS, 2.5)
def migrate(mix: Mix) -> None:
    mix.movers.migrate(strategies=(None, None, "stopThenStart", "overlap"), forced=0.2)


@register(ACTIONS, 2.5)
def unready(mix: Mix) -> None:
    """An instance fails its readiness probe for a while."""
    if (running := mix.pick_process()) is not None:
        machine, process = running
        machine.become(process, ready=False)
        mix.later(lambda: machine.become(process, ready=True) if process.alive else None, seconds=mix.pick(3, 12))


@register(ACTIONS, 1)
def crash(mix: Mix) -> None:
    if (running := mix.pick_process()) is not None:
        machine, process = running
        machine.end(process, "exited", signal=9)


@register(ACTIONS, 4, requires=("run_to_completion",))
def end_run(mix: Mix) -> None:
    """A run-to-completion job is killed, or its machine shuts down cleanly."""
    if (running := mix.pick_process(entry="batch")) is not None:
        machine, process = running
        if mix.pick(True, False):
            machine.end(process, "exited", signal=9)
        else:
            agent = mix.world.node(machine.name)
            agent.reboot(wiped=False, clean=True)
            agent.start()
            mix.world.disturb()


@register(ACTIONS, 0.7)
def lost_node(mix: Mix) -> None:
    link = mix.pick(*mix.world.nodes).link
    link.cut()
    mix.world.disturb()
    mix.later(link.restore, seconds=mix.world.lost_seconds + 8)


# Actions that occur only in the profiles that name them in `emphasis`


@register(ACTIONS, 0, requires=("count",))
def scale_and_update(mix: Mix) -> None:
    """Change the count and the version in one write."""
    mix.web["count"] = mix.pick(*{1, 2, 3} - {mix.web["count"]})
    mix.pick(good_update, good_update, bad_update)(mix)


@register(ACTIONS, 0, requires=("count",))
def scale_and_resize(mix: Mix) -> None:
    """Replace all jobs of the entry with one that needs a whole node."""
    mix.web["count"] = 1
    mix.web["requirements"]["requiredCapacity"] = mix.world.profile.capacity_milli / 1000
    mix.apply()


@register(ACTIONS, 0, requires=("backup",))
def toggle_backup(mix: Mix) -> None:
    """Remove or add the backup replica, and change the version in the same write."""
    if mix.bundle.pop("resiliencePolicy", None) is None:
        mix.bundle["resiliencePolicy"] = {}
    mix.pick(good_update, bad_update)(mix)


@register(ACTIONS, 0, requires=("count",))
def flaky_update(mix: Mix) -> None:
    """The new version crashes once and then recovers, so only the halt keeps it from the other jobs."""
    mix.release()
    version = mix.web["parameters"]["version"]
    for _ in range(50):
        mix.world.scheduler.sleep(0.2)
        for node in mix.world.nodes:
            for process in node.machine.alive():
                if process.command.spec.parameters == {"version": version}:
                    node.machine.end(process, "exited", signal=9)
                    return
