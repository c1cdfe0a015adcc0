"""A broken bundle's jobs are never placed, even before the bundle or its essential job has been reconciled."""

from __future__ import annotations

from functools import partial

import pytest

from rmctl.resources import conditions
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from tests.simulation.profiles import Profile
from tests.simulation.stories import put, until, write
from tests.simulation.world import World
from tests.support.builders import a_job_entry

BUNDLE = Ref("bundle", "ch", "default")
DROP, NO_RESTARTS = {"onRuntimeFailure": "drop"}, {"maxRestartsPerHour": 0}


def after_loss(essential: dict[str, object], order: tuple[str, str], *, reboot: bool) -> JobStatus:
    """Lose or reboot a node that runs an essential and a non-essential job, and return the latter's status."""
    world = World(1, Profile("loss", limits=((15, 60),), drift=0.0))
    main, side = order
    jobs = [
        a_job_entry(main, requirements={"requiredCapacity": 1, "essential": True, **essential}),
        a_job_entry(side, requirements={"requiredCapacity": 1, "essential": False}),
    ]

    def status(name: str) -> JobStatus:
        return next((job.status for job in world.watcher.jobs.values() if job.spec.job_name == name), JobStatus())

    def story() -> None:
        node, *others = world.nodes
        for other in others:
            other.kill()
        write(world, partial(put, BUNDLE, {"pool": "local", "jobs": sorted(jobs, key=lambda job: job["jobName"])}))
        until(world, 30, lambda: status(main).phase == status(side).phase == "running")
        assert status(main).node == status(side).node == node.name
        for other in others:
            other.start()
        world.scheduler.sleep(5)
        node.reboot(wiped=False)
        if reboot:
            node.start()
        until(world, 90, lambda: status(main).last_exit is not None and status(side).node != node.name)
        world.scheduler.sleep(15)

    world.play(story)
    return status(side)


@pytest.mark.parametrize("reboot", [False, True])
@pytest.mark.parametrize("order", [("a", "b"), ("b", "a")])
@pytest.mark.parametrize("essential", [DROP, NO_RESTARTS])
def test_a_sibling_is_not_placed_when_node_loss_breaks_the_bundle(essential, order, reboot) -> None:
    side = after_loss(essential, order, reboot=reboot)
    ready = conditions.find(side.conditions, "Ready")
    assert (side.phase, side.node, ready and ready.reason) == ("pending", None, "Broken")


def test_a_sibling_restarts_when_the_essential_job_survives_node_loss() -> None:
    assert after_loss({}, ("b", "a"), reboot=False).phase == "running"
