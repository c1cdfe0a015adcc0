"""Troubles of the server's own machine: a full disk, and a clock that is wrong for a while."""

from __future__ import annotations

import io
from collections import Counter
from contextlib import redirect_stderr
from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Applied, ApplyResult, EffectRecord
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.model.terminal import Terminal
from tests.simulation.promises import NotServing, RanTwice, WrongStop
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix
    from tests.simulation.workloads.mix import Mix
    from tests.simulation.world import World

ALERT = Ref("alert", "on-call", "default")
ALERT_SECONDS = 20.0
"""A heartbeat that cannot be stored, the alert's delay, and the server's next check."""
ENDING, PROTECTED = (Ref("bundle", name, "default") for name in ("ending", "protected"))
JUMP_SECONDS = 180.0


class Pager:
    """Receives the messages that the servers send without recording them."""

    def __init__(self, world: World) -> None:
        self._world = world

    def apply(self, effect: EffectRecord) -> ApplyResult:
        self._world.counts["alerts about the disk"] += "disk is full" in effect.request["text"]
        return Applied(effect.id)


def full_disk(mix: EverythingMix) -> None:
    mix.openings.append(partial(mix.later, partial(fill_the_disk, mix)))
    mix.finales.append(partial(check_the_disk_is_forgotten, mix.world))


def wrong_clock(mix: EverythingMix) -> None:
    mix.finales.append(partial(set_the_clock_wrong, mix))


def fill_the_disk(mix: Mix) -> None:
    """A job dies meanwhile. `TruthLaws` lets a server call it healthy only while it admits to being out of date."""
    world = mix.world
    stories.write(world, partial(stories.put, ALERT, {"to": [{"mail": "ops@example.org"}]}))
    server, seconds = world.server, mix.pick(4.0, ALERT_SECONDS, ALERT_SECONDS)
    world.counts["full disks"] += 1
    world.disk.rejects_commits = True
    world.answered.clear()  # the response to the alert's test message may not be stored yet
    world.disturb(seconds)
    if (victim := mix.pick_process("web")) is not None:
        victim[0].end(victim[1], "exited", signal=9)
    world.scheduler.sleep(seconds)
    was_running = server is not None and server is world.server and not (world.counts["hangs"] or world.stalled_until)
    if was_running and seconds == ALERT_SECONDS:
        if "DiskFull" not in _reported_problems(world):
            world.fail(f"the disk has been full for {seconds:g} s, but that is not a problem")
        if not world.counts["alerts about the disk"]:
            world.fail(f"the disk has been full for {seconds:g} s, but no alert has said so")
    world.disk.rejects_commits = False
    stories.write(world, partial(stories.delete, ALERT))


def check_the_disk_is_forgotten(world: World) -> None:
    if "DiskFull" in _reported_problems(world):
        world.fail("the disk has space again, but is still a problem")


def set_the_clock_wrong(mix: Mix) -> None:
    """The clock skips past the end of a protection and of three jobs, and is corrected. The machines are the judge."""
    world = mix.world
    _start_witnesses(mix)
    before = _running(world)
    if before.keys() >= {"event", "export", "live"}:  # otherwise, the fleet has no capacity for them
        world.counts["wrong clocks"] += 1
        _jump(world, JUMP_SECONDS)
        world.scheduler.sleep(mix.pick(12.0, 25.0))
        if "ClockChanged" not in _reported_problems(world):
            world.fail("the clock has jumped forward, but that is not a problem")
        _jump(world, -JUMP_SECONDS)
        _check_recovery(world, before)
    for ref in (ENDING, PROTECTED):
        stories.write(world, partial(stories.delete, ref))


def _start_witnesses(mix: Mix) -> None:
    world = mix.world
    end = rfc3339(int(world.scheduler.now + JUMP_SECONDS))
    entry = partial(a_job_entry, requirements={"requiredCapacity": 0.01, "essential": False})
    tick = entry("tick", schedule={"cron": "* * * * *"}, parameters={"exits": 1, "code": 0})
    ending = entry("event", endDateTime=end), entry("export", endDateTime=end, runToCompletion=True)
    mix.apply_manifest(ENDING, a_bundle(*ending, tick))
    mix.apply_manifest(PROTECTED, a_bundle(entry("live")))
    world.scheduler.sleep(10.0)

    def protect(tx: Tx) -> None:
        resources.replace(tx, resources.get(tx, PROTECTED), annotations={PROTECTED_UNTIL: end})

    stories.write(world, protect)
    mix.apply_manifest(PROTECTED, a_bundle(entry("live", parameters={"version": 2})))
    world.scheduler.sleep(4.0)


def _check_recovery(world: World, before: dict[str, str]) -> None:
    earlier_runs = _runs(world)
    world.scheduler.sleep(75.0)
    after = _running(world)
    if after.get("live") != before["live"]:
        world.fail(WrongStop("a jump of the clock has ended a protection early"))
    if "event" not in after:
        world.fail(NotServing("a service that a jump has ended stays down after the clock was corrected"))
    if "export" in after:
        world.fail(RanTwice("a finite job that a jump has ended runs again"))
    if not _runs(world).keys() - earlier_runs.keys():
        world.fail(NotServing("a cron job stays idle after the clock was corrected"))
    world.scheduler.sleep(JUMP_SECONDS - 65.0)
    for time, count in Counter({**earlier_runs, **_runs(world)}.values()).items():
        if count > 1:
            world.fail(RanTwice(f"the cron job has run {count} times for {time}"))


def _jump(world: World, seconds: float) -> None:
    world.scheduler.offset += seconds
    world.counts["jumps"] += 1
    world.disturb()


def _running(world: World) -> dict[str, str]:
    return {process.command.spec.entry: process.facts.id for process in world.processes() if process.is_known_ready}


def _runs(world: World) -> dict[str, str]:
    """Return the scheduled time of each of the cron job's instances."""
    processes = (process for node in world.nodes for process in node.machine.processes.values())
    return {each.facts.id: each.command.run_time for each in processes if each.command.spec.entry == "tick"}


def _reported_problems(world: World) -> set[str]:
    assert world.server is not None
    with world.committed() as tx, redirect_stderr(io.StringIO()):
        members = Terminal(world, world.server.store.outage).get(tx, "/apis/rmctl/v1/server/members")["items"]
    return {problem["reason"] for member in members for problem in member.get("problems", ())}
