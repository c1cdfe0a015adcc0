"""Episodes of jobs whose node, secret or dependency is unavailable."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.names import Ref
from rmctl.store.auth import secrets
from tests.simulation import stories
from tests.simulation.batch.dependency_laws import is_waiting_for_job
from tests.simulation.promises import NotServing
from tests.simulation.workloads.mix import BUNDLE
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix

READY_SECONDS = 70.0
RETRY_SECONDS = 300.0
LOSS_SECONDS = 90.0
RESTART_LIMIT_SECONDS = 225.0
"""Six backoffs, and the short runs between them."""


def lost_instance(mix: EverythingMix) -> None:
    """A busy instance is cut off until its termination is due, which must not wait for its jobs to find a node."""
    world = mix.world
    world.machines.keep_lost_seconds = LOSS_SECONDS

    def opening() -> None:
        assert world.machines.cloud is not None
        busy = {node.name for node in world.nodes if any(node.machine.alive())}
        instances = [each for each in world.machines.cloud.live_instances if each.request.node in busy]
        specs = [job.spec for job in world.watcher.jobs.values()]
        if not instances or any(spec.keeps_data or spec.on_disconnect == "hold" for spec in specs):
            return
        instance = mix.pick(*instances)
        name = instance.request.node
        link = world.node(name).link
        link.cut()
        world.disturb()
        world.scheduler.sleep(LOSS_SECONDS)
        was_lost = world.watcher.is_lost(name)
        world.scheduler.sleep(world.machines.keep_lost_seconds + LOSS_SECONDS)
        world.counts["instances lost for good"] += was_lost
        if was_lost and not instance.ended:
            world.fail(f"the instance of {name} is still running, although its termination is overdue")
        link.restore()
        world.disturb()

    mix.openings.append(opening)


def whole_secret(mix: EverythingMix) -> None:
    """A release adds `secretEnvFrom` before the secret exists. No instance may start without its keys."""
    world, values = mix.world, {"TOKEN": "value"}

    def opening() -> None:
        mix.web["secretEnvFrom"] = "app"
        mix.release()
        world.scheduler.sleep(mix.pick(0.0, 5.0))
        world.secrets.put_all(BUNDLE.project, "app", values)
        stories.write(world, lambda tx: secrets.put(tx, BUNDLE.project, "app", "TOKEN", "digest"))
        world.scheduler.sleep(15.0)
        for start in (process.command for process in world.processes() if process.command.spec.secret_env_from):
            world.counts["starts with a whole secret"] += 1
            if start.secrets != values:
                world.fail(f"{start.job} has started without the keys of its secret")

    mix.openings.append(opening)


def dependency_outage(mix: EverythingMix) -> None:
    """`web` sets no limit, and exits for longer than the default one allows. The actions begin around its next try."""
    world, requirements = mix.world, mix.web["requirements"]
    del requirements["maxRestartsPerHour"], requirements["onRuntimeFailure"]
    requirements["essential"] = mix.pick(True, False)
    if world.traits.select("stated_retry", 0.5):
        requirements.update(onRuntimeFailure="preferSpare", afterRestartLimit="retry")

    def opening() -> None:
        world.scheduler.sleep(READY_SECONDS)
        world.outages["web"] = mix.pick(0.5, 2.0)
        for node in world.nodes:
            for process in [each for each in node.machine.alive() if each.command.spec.entry == "web"]:
                node.machine.end(process, "exited", code=1)
        if "release_in_outage" in mix.traits:
            mix.release()
        world.scheduler.sleep(RESTART_LIMIT_SECONDS + mix.pick(0.0, RETRY_SECONDS))
        world.outages.clear()
        world.scheduler.sleep(RETRY_SECONDS + mix.pick(-30.0, -10.0, 20.0))  # the next apply clears the failure

    mix.openings.append(opening)


def release_in_outage(_mix: EverythingMix) -> None:
    """A new version is applied when that outage begins."""


def unhealthy_dependency(mix: EverythingMix) -> None:
    """A second bundle's database is slow or crashes. The job that awaits it as `settled` must not wait for good."""
    world, wiki = mix.world, Ref("bundle", "wiki", "default")
    requirements = {"requiredCapacity": 0.001, "essential": False}

    def opening() -> None:
        script = mix.pick({"warms": 600.0}, {"warms": 600.0, "exits": 2.0}, {"warms": 20.0})
        check = {"readiness": {"exec": ["true"], "graceSeconds": 10}, "unhealthyAfterSeconds": 5}
        database = a_job_entry("pages", parameters=script, requirements=requirements, **check)
        editor = a_job_entry("editor", after={"pages": "settled"}, requirements=requirements)
        mix.apply_manifest(wiki, a_bundle(database, editor))
        world.scheduler.sleep(40.0)
        jobs = {job.spec.entry: job for job in world.watcher.jobs.values() if job.spec.bundle == wiki.name}
        if len(jobs) == 2 and jobs["pages"].status.ever_ran:
            world.counts["unhealthy dependencies"] += 1
            for _ in range(int(RETRY_SECONDS)):
                if not is_waiting_for_job(world.watcher.jobs[jobs["editor"].uid]):
                    break
                world.scheduler.sleep(1.0)
            else:
                world.fail(NotServing(f"{jobs['editor'].ref} is kept down by a dependency that has started"))
        stories.write(world, partial(stories.delete, wiki))

    mix.openings.append(opening)
