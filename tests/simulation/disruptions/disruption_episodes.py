"""Episodes of stops, pauses and protections."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.kinds.migration import JOB_UID_LABEL, MIGRATION_FINALIZER
from rmctl.resources.names import Ref, job_display_name
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED
from tests.simulation import stories
from tests.simulation.model.machine import Machine, Process
from tests.simulation.promises import WrongStop
from tests.simulation.rollouts.rollout_features import swap_claims
from tests.simulation.workloads import features
from tests.simulation.workloads.mix import BUNDLE
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix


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


def restart_after_stop(mix: EverythingMix) -> None:
    """A running `web` is stopped without `--now`, and then restarted.

    That takes the real command, because the server cannot tell its write from that of `stop --now`.
    """
    from tests.simulation.model.terminal import Terminal  # other profiles need neither the CLI nor the web server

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
                world.fail(WrongStop(f"a restart of {job.ref} only ends the process that `rmctl stop` left running"))
        mix.patch_job(lambda _now: {"active": True}, where=lambda job: job.uid == uid)

    mix.openings.append(opening)


def scale_to_zero(mix: EverythingMix) -> None:
    """`web` is scaled to zero, possibly while it is protected, updated or drained, and later gets its count back."""

    def scale_up(count: int) -> None:
        mix.web["count"] = mix.web["count"] or count
        mix.apply()

    def opening() -> None:
        count = mix.web.get("count", 1)
        if (action := mix.pick(None, protect_a_web, features.good_update, features.drain)) is not None:
            action(mix)
        mix.web["count"] = 0
        mix.apply()
        mix.world.scheduler.sleep(mix.pick(0.5, 5.0, 30.0))
        if mix.pick(True, False):
            mix.release()
        scale_up(count)

    mix.openings.append(opening)


def flap_under_protection(mix: EverythingMix) -> None:
    """A protected `web` fails its probe for a few seconds while its update is waiting."""

    def opening() -> None:
        if (running := protect_a_web(mix)) is None:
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


def protected_claim(mix: EverythingMix) -> None:
    """An update needs the port of a sibling that is protected."""

    def opening() -> None:
        for job in [job for job in mix.world.watcher.jobs.values() if job.spec.entry == "right"]:
            stories.write(mix.world, partial(protect_briefly, job.ref))
        swap_claims(mix)
        mix.world.scheduler.sleep(42.0)

    mix.openings.append(opening)


def moved_address(mix: EverythingMix) -> None:
    """`cache` is migrated while `web`, which uses its address, is protected."""
    mix.add_entry("cache")
    mix.web.setdefault("env", {})["CACHE"] = "${job.cache.address}"

    def write(tx: Tx) -> None:
        for job in resources.list_all(tx, "job", BUNDLE.project):
            ref = Ref("migration", job.uid[:8], job.project)
            if job.spec.entry == "web":
                protect_briefly(job.ref, tx)
            elif job.spec.entry == "cache" and not resources.contains(tx, ref):
                document, labels = {"job": job_display_name(job.name)}, {JOB_UID_LABEL: job.uid}
                resources.create(tx, ref, document, labels=labels, finalizers=(MIGRATION_FINALIZER,))

    def opening() -> None:
        stories.write(mix.world, write)
        mix.world.scheduler.sleep(45.0)

    mix.openings.append(opening)


def narrowed_protection(mix: EverythingMix) -> None:
    """The bundle's protection ends during an update, but the job whose turn it is stays protected."""
    world = mix.world

    def opening() -> None:
        stories.write(world, partial(protect_briefly, BUNDLE))
        mix.release()
        world.scheduler.sleep(36.0)
        for job in [job for job in world.watcher.jobs.values() if job.spec.entry == "web" and job.status.deferred]:
            stories.write(world, partial(protect_briefly, job.ref))
        world.scheduler.sleep(45.0)

    mix.openings.append(opening)


def protect_a_web(mix: EverythingMix) -> tuple[Machine, Process] | None:
    running = mix.pick_process(entry="web")
    if running is None or (job := mix.world.watcher.jobs.get(running[1].facts.uid)) is None:
        return None
    stories.write(mix.world, partial(protect_briefly, job.ref))
    return running


def protect_briefly(ref: Ref, tx: Tx) -> None:
    if (job := resources.find(tx, ref)) is not None:
        resources.replace(tx, job, annotations={**job.annotations, PROTECTED_UNTIL: rfc3339(int(tx.now) + 40)})
