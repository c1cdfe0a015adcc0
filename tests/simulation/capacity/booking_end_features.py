"""Batch jobs that arrive during a short, shared booking, whose node another project needs afterwards."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from tests.simulation import stories
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

SEMINAR = Ref("reservation", "seminar", "hosts")
GUESTS = "guests"
BOOKED_SECONDS = 16
LONG_SECONDS = 24


def short_booking(mix: Mix) -> None:
    """The holder's first job ends early, which frees the booking for the jobs that have been waiting."""
    world = mix.world
    milli = world.profile.capacity_milli * 5 // 8
    spec = {"pool": "local", "amounts": {"vcpuMilli": milli}, "durationSeconds": BOOKED_SECONDS, "forProject": True}
    stories.write(world, partial(stories.put, SEMINAR, spec))
    world.scheduler.sleep(1.0)
    node = next((claim.node for claim in world.watcher.allocations.values() if claim.owner == SEMINAR), None)
    if node is None:
        return

    def submit(project: str, name: str, seconds: int, **fields: object) -> None:
        requirements = {"requiredCapacity": milli / 1000, "essential": False, "onRuntimeFailure": "drop"}
        terms: Document = {"node": node, "timeLimitSeconds": seconds, "stopGraceSeconds": 1, **fields}
        entry = a_job_entry(name, requirements=requirements, parameters={}, restartOn="failure", **terms)
        stories.write(world, partial(stories.put, Ref("bundle", name, project), a_bundle(entry)))
        world.scheduler.sleep(mix.pick(0.2, 1.0))

    submit("outsiders", "next", 4)
    submit(SEMINAR.project, "early", 4)
    for project in mix.pick([GUESTS], [SEMINAR.project], [GUESTS, SEMINAR.project]):
        submit(project, "late", mix.pick(LONG_SECONDS, LONG_SECONDS, 4), requeue=mix.pick(False, False, False, True))
    stories.write(world, partial(stories.put, SEMINAR, spec | {"sharedWith": [GUESTS]}))
    world.run_fault("window", partial(world.scheduler.sleep, BOOKED_SECONDS + LONG_SECONDS))
