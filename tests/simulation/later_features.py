"""Traits of `everything` that are newer than its pinned seeds.

They are drawn from a random stream of their own, and only from `FIRST_SEED` on, so the pinned seeds keep their meaning.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from random import Random
from typing import TYPE_CHECKING

from rmctl.api.http.operations.switching import request_switch
from rmctl.api.http.problems import Problem
from rmctl.controllers.workloads.dependencies import follows_retry
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.failover import SwitchRequest
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.kinds.migration import JOB_UID_LABEL, MIGRATION_FINALIZER
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref, job_display_name
from rmctl.store import resources
from rmctl.store.auth import secrets
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED
from tests.simulation import backup_features, drill_features, features, lab_mix, server_features, stories, undoing
from tests.simulation.dependency_laws import is_waiting_for_job
from tests.simulation.features import Feature, register
from tests.simulation.machine import Machine, Process
from tests.simulation.mix import BUNDLE
from tests.simulation.rollout_features import swap_claims
from tests.simulation.traffic_mix import backup_fields
from tests.simulation.verdict_features import release_under_traffic
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.everything_mix import EverythingMix

FIRST_SEED = 10_000
FIRST_SEEDS = {
    "repeated_attempts": 12_000,
    "gpu_charges": 13_000,
    "missing_paths": 13_000,
    "stuck_start": 13_000,
    "shared_repository": 14_000,
    "whole_secret": 8_000_000,
    "short_pause": 14_000,
    "full_disk": 32_000_000,
    "wrong_clock": 32_000_000,
    "drained_edge": 33_000_000,
    "moved_address": 1_000_000,
    "narrowed_protection": 1_000_000,
    "restarted_halt": 1_000_000,
    "undone_hold": 1_000_000,
    "removed_active_backup": 1_000_000,
    "cancelled_dependent": 15_000,
    "restart_after_stop": 15_000,
    "unmounted_backups": 15_000,
    "moved_repository": 31_000_000,
    "empty_backup": 31_000_000,
    "failed_migration": 16_000,
    "late_crash": 2_000_000,
    "unhealthy_dependency": 35_000_000,
    "changed_probe": 2_000_000,
    "release_in_outage": 2_000_000,
    "lost_instance": 16_000,
    "superseded_update": 16_000,
    "halted_update": 17_000,
    "judged_release": 2_000_000,
    "stale_edge": 34_000_000,
    "crash_under_halt": 800_000,
    "flap_under_protection": 800_000,
    "protected_claim": 1_300_000,
}
"""For the traits that are newer than the seeds that have been pinned since."""
TRAITS: list[Feature] = []
SLOW = "slow"
"""The label of the nodes that `node_selector` excludes."""
READY_SECONDS = 70.0
RETRY_SECONDS = 300.0
LOSS_SECONDS = 90.0
RESTART_LIMIT_SECONDS = 225.0
"""Six backoffs, and the short runs between them."""


def draw(seed: int) -> list[Feature]:
    known = (trait for trait in TRAITS if seed >= FIRST_SEEDS.get(trait.name, FIRST_SEED))
    return [trait for trait in known if Random(f"{trait.name} {seed}").random() < trait.weight]


@register(TRAITS, 0.12)
def full_disk(mix: EverythingMix) -> None:
    mix.openings.append(partial(mix.later, partial(server_features.fill_the_disk, mix)))
    mix.finales.append(partial(server_features.check_the_disk_is_forgotten, mix.world))


@register(TRAITS, 0.08)
def wrong_clock(mix: EverythingMix) -> None:
    mix.finales.append(partial(server_features.set_the_clock_wrong, mix))


@register(TRAITS, 0.2)
def node_selector(mix: EverythingMix) -> None:
    """The node of a running `web` stops matching its selector, and may match again later."""
    mix.web["nodeSelector"] = mix.pick(f"!{SLOW}", f"{SLOW}!=yes")

    def label(name: str, labels: dict[str, str]) -> None:
        def write(tx: Tx) -> None:
            if (node := resources.by_name(tx, Node, name)) is not None:
                others = {key: value for key, value in node.labels.items() if key != SLOW}
                resources.replace(tx, node, labels=others | labels)

        stories.write(mix.world, write)

    def opening() -> None:
        if (running := mix.pick_process(entry="web")) is not None:
            label(running[0].name, {SLOW: "yes"})
            if mix.pick(True, False):
                mix.later(lambda: label(running[0].name, {}), seconds=mix.pick(10.0, 40.0))

    mix.openings.append(opening)


@register(TRAITS, 0.7, requires=("lab_queue",))
def repeated_attempts(mix: EverythingMix) -> None:
    """The pool has a maximum time, which a member's crashes, restarts, edits or retries must not get around."""
    mix.pool["queue"] |= {"maxTimeSeconds": 30, "projects": {}}
    mix.openings.append(partial(lab_mix.compete_for_turns, mix))


@register(TRAITS, 0.3, requires=("max_nodes",))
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


@register(TRAITS, 0.4, requires=("lab_queue",))
def stuck_start(mix: EverythingMix) -> None:
    """The pool has a maximum time, which a member's job that is placed but never starts must not get around."""
    mix.pool["queue"] |= {"maxTimeSeconds": 30, "projects": {}}
    mix.openings.append(partial(lab_mix.hold_without_starting, mix))


@register(TRAITS, 0.4, requires=("lab_queue",))
def cancelled_dependent(mix: EverythingMix) -> None:
    """A job that is cancelled after its dependency has failed must not start when that dependency is requeued."""
    mix.openings.append(partial(lab_mix.cancel_failed_dependent, mix))


@register(TRAITS, 0.5, requires=("lab_queue",))
def gpu_charges(mix: EverythingMix) -> None:
    """The members have a limit on GPUs, and ask for shares of them and for whole nodes."""
    mix.limit_gpus()


@register(TRAITS, 0.6, requires=("second_owner_node",))
def missing_paths(mix: EverythingMix) -> None:
    """A member's job, gang or array needs a directory that only one owner node has, or neither."""
    mix.world.mounts["/data/"] = mix.pick(set(), {"node-a"}, {"node-b"})

    def opening() -> None:
        shape = mix.pick({}, {"gang": True, "count": 2}, {"tasks": {"total": 2}})
        requirements = {"requiredCapacity": 0.5, "onRuntimeFailure": "drop", "essential": False}
        script = {"exits": 2, "code": 0, "seconds": 2, "fails": -1}
        entry = mix.entry("reader", requiredPaths=["/data/"], requirements=requirements, parameters=script, **shape)
        mix.submit("user--ben", entry)

    mix.openings.append(opening)


@register(TRAITS, 0.1)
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


@register(TRAITS, 0.04)
def dependency_outage(mix: EverythingMix) -> None:
    """`web` sets no limit, and exits for longer than the default one allows. The actions begin around its next try."""
    world, requirements = mix.world, mix.web["requirements"]
    del requirements["maxRestartsPerHour"], requirements["onRuntimeFailure"]
    requirements["essential"] = mix.pick(True, False)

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


@register(TRAITS, 0.6, requires=("dependency_outage",))
def release_in_outage(_mix: EverythingMix) -> None:
    """A new version is applied when that outage begins."""


@register(TRAITS, 0.1, excludes=("node_selector",))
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


@register(TRAITS, 0.15, excludes=("node_selector",))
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
                world.fail(f"{jobs['editor'].ref} is kept down by a dependency that has started")
        stories.write(world, partial(stories.delete, wiki))

    mix.openings.append(opening)


@register(TRAITS, 0.2)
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


@register(TRAITS, 0.7, requires=("edge",))
def open_requests(mix: EverythingMix) -> None:
    """Every instance has a request open when it is stopped, which may outlast `drainSeconds`."""
    mix.world.request_seconds = mix.pick(1.0, 5.0, math.inf)
    mix.web["drainSeconds"] = mix.pick(3, 8, 20)


@register(TRAITS, 0.6, requires=("edge",))
def held_restart(mix: EverythingMix) -> None:
    """The bundle is restarted early, which holds its requests unless another job can serve them."""
    mix.web["routes"][0]["holdSeconds"] = mix.pick(0, 3, 30, 60)

    def restart() -> None:
        features.restart(mix)
        mix.world.scheduler.sleep(mix.pick(0.5, 3.0))

    mix.openings.append(restart)


@register(TRAITS, 0.7, requires=("backups",))
def drills(mix: EverythingMix) -> None:
    """Restore drills prove the backups."""
    mix.openings.append(partial(mix.later, partial(drill_features.run_drills, mix), 1.0))


@register(TRAITS, 0.5, requires=("backups",))
def moved_repository(mix: EverythingMix) -> None:
    """`backup.to` changes around the time of a backup."""
    mix.openings.append(partial(backup_features.move_repository, mix))


@register(TRAITS, 0.5, requires=("backups",))
def empty_backup(mix: EverythingMix) -> None:
    """A drill whose command always succeeds gets a backup without files."""
    mix.world.storage.inspects_copies = True
    mix.openings.append(partial(drill_features.drill_empty_backup, mix))


@register(TRAITS, 0.5)
def image_volumes(mix: EverythingMix) -> None:
    """The images declare a `VOLUME`, one of them below the shared volume's mount point."""
    mix.world.image_volumes |= {"app": ("/cache",), "store": ("/cache", "/shared/data")}
    if "volume" not in mix.traits and "volumes" not in mix.bundle:
        mix.bundle["persistentVolumes"] = True


@register(TRAITS, 0.3, requires=("edge",))
def shared_host(mix: EverythingMix) -> None:
    """A second route has the same host, and must share its certificate instead of ordering another."""
    mix.web["routes"].append(mix.web["routes"][0] | {"path": "/api"})


@register(TRAITS, 0.4, requires=("image",))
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


@register(TRAITS, 0.15, excludes=("node_selector",))
def stop_chain(mix: EverythingMix) -> None:
    """A second bundle has three jobs that depend on each other. They are stopped or moved together, then deleted."""
    world, chain = mix.world, Ref("bundle", "chain", "default")
    names = ("base", "middle", "top")
    fields = {"requirements": {"requiredCapacity": 0.05, "essential": False}, "stopGraceSeconds": mix.pick(10, 30)}
    entries = [a_job_entry(names[0], **fields)]
    entries += [a_job_entry(name, after={below: "ready"}, **fields) for below, name in pairwise(names)]
    if mix.pick(True, True, False):
        for entry in entries[1:]:
            entry["coLocateWith"] = [names[0]]

    def stop_now(tx: Tx) -> None:
        for job in resources.list_all(tx, "job"):
            if job.spec.bundle == chain.name and not job.deleting:
                resources.replace(tx, job, document=job.document | {"active": False, "restartedAt": rfc3339(tx.now)})

    def opening() -> None:
        mix.apply_manifest(chain, a_bundle(*entries))
        world.scheduler.sleep(8.0)
        running, action = mix.pick_process(entry=names[-1]), mix.pick("stop", "drain", "none")
        if action == "stop":
            mix.later(lambda: stories.write(world, stop_now))
        elif action == "drain" and running is not None:
            mix.movers.drain([running[0].name])
            mix.later(lambda: mix.movers.uncordon(running[0].name), seconds=25.0)
        mix.later(lambda: stories.write(world, partial(stories.delete, chain)), seconds=mix.pick(12.0, 30.0))

    mix.openings.append(opening)


@register(TRAITS, 0.2, excludes=("node_selector",))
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


@register(TRAITS, 0.25)
def short_pause(mix: EverythingMix) -> None:
    """A running `web` or its bundle is paused, possibly during a drain or an update, and is soon resumed."""
    world = mix.world

    def annotate(ref: Ref, annotations: dict[str, str]) -> bool:
        """Return False if the resource has been deleted."""
        exists = False

        def write(tx: Tx) -> None:
            nonlocal exists
            resource = resources.find(tx, ref)
            exists = resource is not None and not resource.deleting
            if resource is not None:
                others = {key: value for key, value in resource.annotations.items() if key != PAUSED}
                resources.replace(tx, resource, annotations=others | annotations)

        stories.write(world, write)
        world.disturb()
        return exists

    def resume(ref: Ref) -> None:
        """The undo of a deletion restores the bundle with its pause."""
        deadline = world.scheduler.monotonic + 120
        while not annotate(ref, {}) and ref.kind == "bundle" and world.scheduler.monotonic < deadline:
            world.scheduler.sleep(1.0)

    def opening() -> None:
        running = mix.pick_process(entry="web")
        if running is None or (job := world.watcher.jobs.get(running[1].facts.uid)) is None:
            return
        ref = mix.pick(job.ref, job.ref, job.belongs_to)
        annotate(ref, {PAUSED: "a look"})
        mix.later(lambda: resume(ref), seconds=mix.pick(3.0, 7.0))
        if (action := mix.pick(None, features.good_update, features.drain)) is not None:
            action(mix)

    mix.openings.append(opening)


@register(TRAITS, 0.2)
def restart_after_stop(mix: EverythingMix) -> None:
    """A running `web` is stopped without `--now`, and then restarted.

    That takes the real command, because the server cannot tell its write from that of `stop --now`.
    """
    from tests.simulation.terminal import Terminal  # other profiles need neither the CLI nor the web server

    world = mix.world

    def opening() -> None:
        if (running := mix.pick_process(entry="web")) is None:
            return
        uid = running[1].facts.uid
        mix.patch_job(lambda _now: {"active": False}, where=lambda job: job.uid == uid)
        job = world.watcher.jobs.get(uid)
        if world.server is not None and job is not None and job.outlasts_stop:
            with world.committed() as tx:
                after = Terminal(world).outcome(tx, command("restart", job.ref, "--no-wait"), job.ref)
            world.counts["restarts after a stop"] += 1
            if after is not None and after.spec.restarted_at != job.spec.restarted_at:
                world.fail(f"a restart of {job.ref} only ends the process that `rmctl stop` left running")
        mix.patch_job(lambda _now: {"active": True}, where=lambda job: job.uid == uid)

    mix.openings.append(opening)


@register(TRAITS, 0.2)
def superseded_update(mix: EverythingMix) -> None:
    """A protection holds up the update of a `web`, and ends during the next version's canary pause."""

    def opening() -> None:
        running = mix.pick_process(entry="web")
        if running is None or (job := mix.world.watcher.jobs.get(running[1].facts.uid)) is None:
            return
        stories.write(mix.world, partial(_protect_briefly, job.ref))
        mix.release()
        mix.world.scheduler.sleep(25.0)
        canary = mix.update.get("canary", 0)
        mix.update["canary"] = 1
        mix.release()
        mix.world.scheduler.sleep(25.0)
        mix.update["canary"] = canary
        mix.apply()

    mix.openings.append(opening)


@register(TRAITS, 0.2)
def halted_update(mix: EverythingMix) -> None:
    """A protection holds up the update of a `web`, and ends after the new version has crashed on its peers."""

    def opening() -> None:
        if _protect_a_web(mix) is None:
            return
        update = dict(mix.update)
        mix.update.update(maxUnavailable=4, canary=0)
        mix.release({"exits": 15.0})
        mix.world.scheduler.sleep(70.0)
        mix.update.clear()
        mix.update.update(update)
        mix.release()

    mix.openings.append(opening)


@register(TRAITS, 0.5, requires=("edge",))
def judged_release(mix: EverythingMix) -> None:
    """Clients use the route during a release, which is healthy, fails their requests, or meets an outage."""
    mix.openings.append(partial(release_under_traffic, mix))


@register(TRAITS, 0.5, requires=("edge",))
def stale_edge(mix: EverythingMix) -> None:
    """While an edge node is cut off, a routed bundle is deleted, and another bundle asks for its node and port."""
    world, lone, intranet = mix.world, Ref("bundle", "lone", "default"), Ref("bundle", "intranet", "default")
    requirements = {"requiredCapacity": 0.05, "requiredHostPorts": ["8700/tcp"], "essential": False}
    route = mix.pick({"host": "lone.example.com", "tls": False}, {"listen": "9100/tcp"})

    def take_port(node: str) -> None:
        stories.write(world, partial(stories.delete, lone))
        mix.apply_manifest(intranet, a_bundle(a_job_entry("wiki", node=node, requirements=requirements)))

    def opening() -> None:
        mix.apply_manifest(lone, a_bundle(a_job_entry("lone", requirements=requirements, routes=[route])))
        world.scheduler.sleep(8.0)
        if (running := mix.pick_process(entry="lone")) is not None:
            node = running[0].name
            edges = sorted({each.facts.node for each in world.processes() if each.command.spec.proxy} - {node})
            if edges:
                _cut_off(mix, mix.pick(*edges), mix.pick(1.0, world.lost_seconds + 4), partial(take_port, node))
                world.scheduler.sleep(8.0)
        for ref in (lone, intranet):
            stories.write(world, partial(stories.delete, ref))

    mix.openings.append(opening)


@register(TRAITS, 0.15)
def crash_under_halt(mix: EverythingMix) -> None:
    """A protected `web` crashes after the version that it is waiting for has crashed on its peers."""

    def opening() -> None:
        if (running := _protect_a_web(mix)) is None:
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


@register(TRAITS, 0.1)
def flap_under_protection(mix: EverythingMix) -> None:
    """A protected `web` fails its probe for a few seconds while its update is waiting."""

    def opening() -> None:
        if (running := _protect_a_web(mix)) is None:
            return
        machine, process = running
        mix.release()
        mix.world.scheduler.sleep(15.0)
        if process.is_ready:
            machine.become(process, ready=False)
            mix.world.scheduler.sleep(6.0)
            if process.alive:
                machine.become(process, ready=True)
        mix.world.run_fault("protection", partial(mix.world.scheduler.sleep, 25.0))

    mix.openings.append(opening)


@register(TRAITS, 0.5, requires=("neighbors",))
def protected_claim(mix: EverythingMix) -> None:
    """An update needs the port of a sibling that is protected."""

    def opening() -> None:
        for job in [job for job in mix.world.watcher.jobs.values() if job.spec.entry == "right"]:
            stories.write(mix.world, partial(_protect_briefly, job.ref))
        swap_claims(mix)
        mix.world.scheduler.sleep(42.0)

    mix.openings.append(opening)


def _protect_a_web(mix: EverythingMix) -> tuple[Machine, Process] | None:
    running = mix.pick_process(entry="web")
    if running is None or (job := mix.world.watcher.jobs.get(running[1].facts.uid)) is None:
        return None
    stories.write(mix.world, partial(_protect_briefly, job.ref))
    return running


def _protect_briefly(ref: Ref, tx: Tx) -> None:
    if (job := resources.find(tx, ref)) is not None:
        resources.replace(tx, job, annotations={**job.annotations, PROTECTED_UNTIL: rfc3339(int(tx.now) + 40)})


@register(TRAITS, 0.1, excludes=("private",))
def moved_address(mix: EverythingMix) -> None:
    """`cache` is migrated while `web`, which uses its address, is protected."""
    mix.add_entry("cache")
    mix.web.setdefault("env", {})["CACHE"] = "${job.cache.address}"

    def write(tx: Tx) -> None:
        for job in resources.list_all(tx, "job", BUNDLE.project):
            ref = Ref("migration", job.uid[:8], job.project)
            if job.spec.entry == "web":
                _protect_briefly(job.ref, tx)
            elif job.spec.entry == "cache" and not resources.contains(tx, ref):
                document, labels = {"job": job_display_name(job.name)}, {JOB_UID_LABEL: job.uid}
                resources.create(tx, ref, document, labels=labels, finalizers=(MIGRATION_FINALIZER,))

    def opening() -> None:
        stories.write(mix.world, write)
        mix.world.scheduler.sleep(45.0)

    mix.openings.append(opening)


@register(TRAITS, 0.15, requires=("count",))
def narrowed_protection(mix: EverythingMix) -> None:
    """The bundle's protection ends during an update, but the job whose turn it is stays protected."""
    world = mix.world

    def opening() -> None:
        stories.write(world, partial(_protect_briefly, BUNDLE))
        mix.release()
        world.scheduler.sleep(36.0)
        for job in [job for job in world.watcher.jobs.values() if job.spec.entry == "web" and job.status.deferred]:
            stories.write(world, partial(_protect_briefly, job.ref))
        world.scheduler.sleep(45.0)

    mix.openings.append(opening)


@register(TRAITS, 0.15, requires=("count",))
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
                _cut_off(mix, second.facts.node, world.silent_seconds + 4, partial(features.restart, mix))
        mix.release()

    mix.openings.append(opening)


@register(TRAITS, 0.1)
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
                _cut_off(mix, running[0].name, world.lost_seconds + 8, undo)

    mix.openings.append(opening)


@register(TRAITS, 0.2, requires=("backup",))
def removed_active_backup(mix: EverythingMix) -> None:
    """A release removes the backup, which has just been made active. The next one brings it back."""

    def switch(tx: Tx) -> None:
        with suppress(Problem):
            request_switch(tx, BUNDLE, SwitchRequest(role="backup", by="somebody"))

    def opening() -> None:
        mix.world.client.write(switch)
        mix.world.scheduler.sleep(8.0)
        removed = [(each, name, each.pop(name)) for each, name in backup_fields(mix) if name in each]
        mix.pick(features.good_update, features.bad_update)(mix)
        mix.world.scheduler.sleep(15.0)
        for document, name, value in removed:
            document[name] = value
        mix.release()

    mix.openings.append(opening)


@register(TRAITS, 0.8, requires=("edge_address",))
def drained_edge(mix: EverythingMix) -> None:
    """The holder of the edge's address is drained while it has open requests."""
    world = mix.world
    world.lan.request_seconds = mix.pick(1.0, 3.0, 60.0)

    def opening() -> None:
        for name in [node.name for node in world.nodes if node.ranks.held][:1]:
            mix.movers.drain([name])
            world.scheduler.sleep(mix.pick(2.0, 10.0))
            mix.movers.uncordon(name)

    mix.openings.append(opening)


def _cut_off(mix: EverythingMix, node: str, seconds: float, act: Callable[[], object]) -> None:
    """Act once the node has been unreachable for this long, and reconnect it soon afterwards."""
    world, link = mix.world, mix.world.node(node).link
    link.cut()
    world.disturb()
    world.scheduler.sleep(seconds)
    act()
    world.scheduler.sleep(8.0)
    link.restore()
    world.disturb()


@register(TRAITS, 0.5, requires=("backups",))
def shared_repository(mix: EverythingMix) -> None:
    """Another fleet has the same `backup.to`, and its backups are always the newest."""
    mix.world.storage.other_fleet = "staging"


@register(TRAITS, 0.5, requires=("backups",))
def unmounted_backups(mix: EverythingMix) -> None:
    """The file system of `backup.to` is unmounted for a while, between two scheduled backups."""

    def opening() -> None:
        for is_unmounted in (False, True):
            mix.world.storage.is_unmounted = is_unmounted
            backup_features.back_up_all(mix)
            mix.world.scheduler.sleep(20.0)
        mix.world.storage.is_unmounted = False

    mix.openings.append(opening)
