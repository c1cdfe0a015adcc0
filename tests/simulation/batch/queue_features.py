"""A pool with `queue`, and bursts of finite jobs that compete for it, for the `batch` profile."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.names import Ref
from tests.simulation.workloads.features import Feature, register
from tests.support.builders import a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []
PROJECTS = ("nlp", "vision")


@register(TRAITS, 0.4)
def queue(mix: Mix) -> None:
    node = mix.world.profile.capacity_milli / 1000
    projects = {
        "*": {"limits": mix.pick({}, {"vcpu": 2 * node})},
        "nlp": {"limits": mix.pick({}, {"vcpu": node})},
        "vision": {"weight": mix.pick(1, 3)},
    }
    mix.pool["queue"] = {
        "backfill": mix.pick(True, True, False),
        "fairShare": mix.pick(True, False),
        "projects": projects,
    }


@register(ACTIONS, 40, requires=("queue",))
def burst(mix: Mix) -> None:
    """Submit small and node-sized jobs, with and without time limits."""
    node = mix.world.profile.capacity_milli / 1000
    for count, vcpu in ((4, node / 4), (1, mix.pick(node, node / 2)), (2, node / 4)):
        entry = a_job_entry(
            "work",
            count=count,
            requirements={"requiredCapacity": vcpu, "essential": False},
            parameters={"exits": mix.pick(2, 5, 9), "code": 0},
            stopGraceSeconds=0,
            **mix.pick({"runToCompletion": True}, {"timeLimitSeconds": 10}, {"timeLimitSeconds": 30}),
        )
        ref = Ref("bundle", f"q{mix.next_version()}", mix.pick(*PROJECTS))
        mix.apply_manifest(ref, {"pool": "local", "priority": mix.pick(0, 0, 1), "jobs": [entry]})
