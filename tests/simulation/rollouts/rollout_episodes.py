"""Episodes of releases that fail, are undone, or wait for a protection."""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING

from rmctl.controllers.workloads.dependencies import follows_retry
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.disruptions.disruption_episodes import protect_a_web, protect_briefly
from tests.simulation.model import undoing
from tests.simulation.model.machine import Process
from tests.simulation.workloads import features
from tests.simulation.workloads.mix import BUNDLE
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix


def late_crash(mix: EverythingMix) -> None:
    """A second bundle's release crashes after its rollout. The undo of the next release must not return to it."""
    world, blog = mix.world, Ref("bundle", "blog", "default")

    def release(seconds: float, **script: float) -> list[Process]:
        """Return the release's processes that have been ready."""
        requirements = {"requiredCapacity": 0.05, "essential": False}
        mix.apply_manifest(blog, a_bundle(a_job_entry("posts", parameters=script, requirements=requirements)))
        ready = {}
        for _ in range(int(seconds)):
            world.scheduler.sleep(1.0)
            own = (each for each in world.processes() if each.command.spec.bundle == blog.name)
            ready |= {p.facts.id: p for p in own if p.is_known_ready and p.command.spec.parameters == script}
        return list(ready.values())

    def undo(tx: Tx) -> None:
        undoing.undo(blog, tx)
        if resources.get(tx, blog).spec.jobs[0].parameters["version"] == 2:
            world.fail(f"the undo of {blog} has returned to a release that kept crashing")

    def opening() -> None:
        was_good = any(process.is_known_ready for process in release(10, version=1))
        crashes = [process for process in release(45, version=2, exits=6.0) if process.facts.cause == "exited"]
        release(mix.pick(1, 8), version=3)
        if was_good and len(crashes) > 2:
            world.counts["undos past a late crash"] += 1
            world.client.write(undo)
        stories.write(world, partial(stories.delete, blog))

    mix.openings.append(opening)


def fallback(mix: EverythingMix) -> None:
    """A second owner's release keeps crashing, and a fault strikes at about the time that it should fall back."""
    world, layout = mix.world, mix.pick("members", "backup", "node service")
    owner = Ref("node-service", "relay") if layout == "node service" else Ref("bundle", "relay", "default")
    starts: defaultdict[str, dict[str, int]] = defaultdict(dict)
    """The version of each instance, by job and in order."""

    def release(version: int, **script: float) -> None:
        job = {"parameters": {"version": version, **script}, "requirements": {"requiredCapacity": 0.05}}
        if layout == "node service":
            mix.apply_manifest(owner, {"pool": "local", "job": {"command": ["run"], **job}})
            return
        job["requirements"] |= {"essential": False}
        replicas = {"resiliencePolicy": {"sameNode": "allow"}, "failover": {}} if layout == "backup" else {}
        mix.apply_manifest(owner, a_bundle(a_job_entry("hop", count=1 if replicas else 2, **job), **replicas))

    def watch(seconds: float) -> None:
        for _ in range(int(2 * seconds)):
            world.scheduler.sleep(0.5)
            for process in (each for each in world.processes() if each.command.spec.bundle == owner.name):
                starts[process.command.job][process.facts.id] = process.command.spec.parameters["version"]

    def strike() -> None:
        server, nodes = world.pick_server(), [each.facts.node for each in world.processes()]
        if mix.pick(True, False) and server is not None and not world.healing:
            world.kill_server(server)
            world.scheduler.sleep(mix.pick(0.0, 5.0))
            world.boot()
        elif nodes:
            crashing = (each.facts.node for each in world.processes() if each.command.spec.bundle == owner.name)
            mix.cut_off(next(crashing, nodes[0]), world.silent_seconds + 4, lambda: None)

    def opening() -> None:
        release(1)
        watch(8)
        release(2, exits=2.0)
        mix.later(strike, mix.pick(1.0, 3.0, 5.0, 8.0))
        watch(70)
        status = world.watcher.latest_owner(owner).status
        has_good_version = status.rollout.cause and not any(
            r.is_marked and not r.current for r in status.versions or ()
        )
        for job, instances in starts.items():
            versions = "".join(map(str, instances.values()))
            if has_good_version and "2222" in versions and job not in status.rollout.ignored:
                world.fail(f"{job} keeps starting a release that crashes: {versions}")
            if "221" in versions:
                world.counts[f"fallbacks of {layout}"] += 1
                if "2" in versions.partition("221")[2]:
                    world.fail(f"{job} has returned to the release from which it fell back: {versions}")
        stories.write(world, partial(stories.delete, owner))

    mix.openings.append(opening)


def changed_probe(mix: EverythingMix) -> None:
    """`web` gets a probe that fails on its running instances, and then a working one as the actions begin."""
    world = mix.world

    def opening() -> None:
        mix.web["readiness"] = {"exec": ["false"]}
        mix.apply()
        world.scheduler.sleep(mix.pick(0.5, 10.0))
        mix.web["readiness"] = {"exec": ["true"]}
        mix.apply()

    mix.openings.append(opening)


def pulled_tag(mix: EverythingMix) -> None:
    """`apply --pull` finds that the tag has moved, while the nodes still have the old image under it."""
    world = mix.world

    def pull() -> None:
        world.scheduler.sleep(mix.pick(0.0, 10.0))
        digest = world.registry.push(mix.web["image"])
        mix.web["pulled"] = {"image": mix.web["image"], "digest": digest, "at": "2030-01-01T00:00:00Z"}
        mix.apply()
        world.scheduler.sleep(mix.pick(5.0, 25.0))
        jobs = (job for job in world.watcher.jobs.values() if job.spec.pulled and job.status.phase != "stopping")
        updated = {job.status.instance_id for job in jobs if job.status.run_fingerprint == run_fingerprint(job.spec)}
        processes = (process for node in world.nodes for process in node.machine.alive())
        for process in [each for each in processes if each.command.instance in updated]:
            world.counts["instances of a pulled image"] += 1
            if process.image_digest != digest:
                world.fail(f"{process.command.job} runs {process.image_digest}, although {digest} was pulled")

    mix.openings.append(pull)


def failed_migration(mix: EverythingMix) -> None:
    """A second bundle's migration fails, and then its service crashes, which must not leave the service failed."""
    world, orders = mix.world, Ref("bundle", "orders", "default")
    requirements = {"requiredCapacity": 0.05, "essential": False}

    def release(version: int, code: int) -> None:
        migrate = a_job_entry(
            "migrate",
            runToCompletion=True,
            parameters={"version": version, "exits": 1, "code": code},
            requirements=requirements | {"onRuntimeFailure": "drop"},
        )
        api = a_job_entry(
            "api", after={"migrate": "completed"}, parameters={"version": version}, requirements=requirements
        )
        mix.apply_manifest(orders, a_bundle(migrate, api))
        world.scheduler.sleep(8.0)

    def has_failed() -> bool:
        for job in world.watcher.jobs.values():
            owner = world.watcher.owners.get(job.owner or "")
            if job.spec.entry == "api" and owner is not None and owner.status.rollout.cause is not None:
                return follows_retry(job) and job.status.ever_ran
        return False

    def opening() -> None:
        release(1, code=0)
        release(2, code=1)
        if (running := mix.pick_process(entry="api")) is not None:
            running[0].end(running[1], "exited", signal=9)
            world.counts["crashes after a failed migration"] += 1
            world.scheduler.sleep(8.0)
            if has_failed():
                world.scheduler.sleep(60.0)  # the server may be down
                if has_failed():
                    world.fail(f"the service of {orders} has not returned to its last good version")
        stories.write(world, partial(stories.delete, orders))

    mix.openings.append(opening)


def superseded_update(mix: EverythingMix) -> None:
    """A protection holds up the update of a `web`, and ends during the next version's canary pause."""

    def opening() -> None:
        running = mix.pick_process(entry="web")
        if running is None or (job := mix.world.watcher.jobs.get(running[1].facts.uid)) is None:
            return
        stories.write(mix.world, partial(protect_briefly, job.ref))
        mix.release()
        mix.world.scheduler.sleep(25.0)
        canary = mix.update.get("canary", 0)
        mix.update["canary"] = 1
        mix.release()
        mix.world.scheduler.sleep(25.0)
        mix.update["canary"] = canary
        mix.apply()

    mix.openings.append(opening)


def halted_update(mix: EverythingMix) -> None:
    """A protection holds up the update of a `web`, and ends after the new version has crashed on its peers."""

    def opening() -> None:
        if protect_a_web(mix) is None:
            return
        update = dict(mix.update)
        mix.update.update(maxUnavailable=4, canary=0)
        mix.release({"exits": 15.0})
        mix.world.scheduler.sleep(70.0)
        mix.update.clear()
        mix.update.update(update)
        mix.release()

    mix.openings.append(opening)


def crash_under_halt(mix: EverythingMix) -> None:
    """A protected `web` crashes after the version that it is waiting for has crashed on its peers."""

    def opening() -> None:
        if (running := protect_a_web(mix)) is None:
            return
        machine, process = running
        update = dict(mix.update)
        mix.update.update(maxUnavailable=4, canary=0)
        mix.release({"exits": 5.0})
        mix.world.scheduler.sleep(25.0)
        if process.alive:
            machine.end(process, "exited", code=1)
        mix.world.scheduler.sleep(17.0)
        mix.update.clear()
        mix.update.update(update)
        mix.release()

    mix.openings.append(opening)


def restarted_halt(mix: EverythingMix) -> None:
    """The bundle is restarted while the job that has halted its rollout is on a silent node."""
    world = mix.world

    def await_process() -> Process | None:
        for _ in range(10):
            world.scheduler.sleep(2.0)
            for process in world.processes():
                if process.command.spec.parameters == mix.web["parameters"] and process.facts.state == "running":
                    return process
        return None

    def opening() -> None:
        mix.release({"unready": 600})
        if (first := await_process()) is not None:
            world.node(first.facts.node).machine.end(first, "exited", signal=9)
            if (second := await_process()) is not None:
                mix.cut_off(second.facts.node, world.silent_seconds + 4, partial(features.restart, mix))
        mix.release()

    mix.openings.append(opening)


def undone_hold(mix: EverythingMix) -> None:
    """A release adds `onDisconnect: hold`, and is undone while one of its nodes is lost."""
    world = mix.world

    def opening() -> None:
        if mix.web["onDisconnect"] != "replace":
            return
        with mix.temporarily(mix.web, "onDisconnect", "hold"):
            mix.release()
            world.scheduler.sleep(15.0)
            if (running := mix.pick_process(entry="web")) is not None:
                undo = partial(world.client.write, partial(undoing.undo, BUNDLE))
                mix.cut_off(running[0].name, world.lost_seconds + 8, undo)

    mix.openings.append(opening)
