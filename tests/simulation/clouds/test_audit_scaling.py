"""The instance audit holds the writer, so its work must be linear in the number of instances."""

from __future__ import annotations

from functools import partial
from unittest.mock import patch

from rmctl.resources.names import Ref
from rmctl.store import effects
from tests.simulation.model.cloud import Odds
from tests.simulation.profiles import TIER, Profile
from tests.simulation.stories import put, until, write
from tests.simulation.world import World
from tests.support.builders import a_bundle, a_job_entry


def effect_lookups_per_audit(instances: int) -> int:
    tier = {**TIER, "maxNodes": instances, "idleSeconds": 600}
    odds = lambda _random: Odds(least_boot_seconds=1)
    world = World(1, Profile("audit", nodes=0, pool={"tiers": [tier]}, cloud=odds, limits=((15, 60),), drift=0.0))
    jobs = [a_job_entry(f"j{number}", requirements={"requiredCapacity": 3}) for number in range(instances)]
    counts = []

    def story() -> None:
        write(world, partial(put, Ref("bundle", "many", "default"), a_bundle(*jobs)))
        until(world, 20, lambda: world.counts["starts"] == instances)
        world.scheduler.sleep(5)
        with patch.object(effects, "find", wraps=effects.find) as find:
            assert world.server.audit.settle() == ()
        counts.append(find.call_count)

    world.play(story)
    return counts[0]


def test_effect_lookups_grow_linearly_with_the_instance_count() -> None:
    assert 0 < effect_lookups_per_audit(8) <= 4 * effect_lookups_per_audit(2)
