"""The laws on lost instances hold for a run that outlasts its deadline, which few seeds reach."""

from __future__ import annotations

from functools import partial

import pytest

from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.simulation.model.machine import Process
from tests.simulation.profiles import Profile
from tests.simulation.stories import put, until, write
from tests.simulation.world import World
from tests.support.builders import a_bundle, a_job_entry


def test_a_run_is_given_up_at_its_deadline_and_stops_before_the_next_one_starts() -> None:
    world = World(1, Profile("loss", limits=((8, 30),), give_up_seconds=60.0, drift=0.0, stops=(8.0,)))

    def submit(name: str, node: str) -> None:
        entry = a_job_entry(node=node, runToCompletion=True, requirements={"onRuntimeFailure": "drop"})
        write(world, partial(put, Ref("bundle", name, "default"), a_bundle(entry)))

    def phases() -> list[str]:
        return sorted(job.status.phase for job in world.watcher.jobs.values())

    def story() -> None:
        node = world.nodes[0]
        submit("first", node.name)
        until(world, 30, lambda: any(process.is_known_ready for process in world.processes()))
        node.link.cut()
        until(world, 90, lambda: phases() == ["dropped"])
        submit("second", node.name)
        node.link.restore()
        until(world, 90, lambda: phases() == ["dropped", "running"])

    world.play(story)


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({}, id="protected"),
        pytest.param({"timeLimitSeconds": 40, "stopGraceSeconds": 1}, id="limited"),
        pytest.param({"schedule": {"cron": "* * * * *"}}, id="cron"),
        pytest.param({"schedule": {"cron": "* * * * *", "overlap": "replace"}}, id="replace", marks=pytest.mark.night),
    ],
)
def test_work_that_nothing_replaces_is_awaited(fields: Document) -> None:
    world = World(1, Profile("loss", limits=((8, 30),), give_up_seconds=900.0, drift=0.0))

    def story() -> None:
        node = world.nodes[0]
        bundle = a_bundle(a_job_entry(node=node.name, requirements={"onRuntimeFailure": "drop"}, **fields))
        annotations = {} if fields else {PROTECTED_UNTIL: rfc3339(int(world.scheduler.now) + 3600)}
        write(world, lambda tx: resources.create(tx, Ref("bundle", "b", "default"), bundle, annotations=annotations))
        until(world, 90, lambda: any(process.is_known_ready for process in world.processes()))
        node.link.cut()
        if "timeLimitSeconds" in fields:
            node.machine.end(*world.processes(), "exited", code=0)
        world.scheduler.sleep(70)
        assert [job.status.phase for job in world.watcher.jobs.values()] == ["running"]

    world.play(story)


@pytest.mark.parametrize(
    "entries",
    [
        pytest.param([a_job_entry(runToCompletion=True)], id="run"),
        pytest.param([a_job_entry("step"), a_job_entry(after={"step": "completed"})], id="awaited"),
    ],
)
def test_finite_work_starts_once_although_another_node_has_room(entries: list[Document]) -> None:
    world = World(1, Profile("loss", limits=((8, 30),), give_up_seconds=900.0, drift=0.0))

    def work() -> list[Process]:
        jobs = world.watcher.jobs
        return [process for process in world.processes() if jobs[process.facts.uid].spec.bundle == "b"]

    def story() -> None:
        until(world, 90, lambda: all(node.connected_for() > 5 for node in world.nodes))
        write(world, partial(put, Ref("bundle", "b", "default"), a_bundle(*entries)))
        until(world, 90, lambda: any(process.is_known_ready for process in work()))
        (first,) = work()
        world.find_node(first.facts.node).link.cut()
        world.scheduler.sleep(70)
        assert work() == [first]

    world.play(story)
