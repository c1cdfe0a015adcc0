"""Where the jobs of one apply run does not depend on the server's speed, which a preview cannot know."""

from __future__ import annotations

from random import Random

import pytest

from rmctl.controllers.planning import sandbox
from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.simulation.planning.prediction_laws import draw_bundle
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import FIXED, a_tier
from tests.support.sampling import share

BACKUP = {"resiliencePolicy": {"sameNode": "forbid"}}
SPEEDS = [(0.000_001, 64), (0.000_4, 2), (0.001_3, 1), (0.000_7, 7)]
"""The duration of a reconcile in seconds, and the number of reconciles per transaction."""


def plans_at_every_speed(fleet, monkeypatch, bundles):
    for seconds, per_transaction in SPEEDS:
        monkeypatch.setattr(sandbox, "RECONCILE_SECONDS", seconds)
        monkeypatch.setattr(sandbox, "MAX_RECONCILES_PER_STEP", per_transaction)
        yield {job.job: "new" if job.machine else job.node for job in fleet.plan(**bundles)}


def test_a_backup_whose_primary_does_not_fit_gets_the_same_node_at_any_speed(fleet, monkeypatch):
    fleet.apply("pool/local", a_pool())
    fleet.join("n0", 1)
    fleet.join("n1", 1)
    entries = a_job_entry("small"), a_job_entry("large", requirements={"requiredCapacity": 9})
    bundles = {"first": a_bundle(*entries, **BACKUP), "second": a_bundle()}
    plans = plans_at_every_speed(fleet, monkeypatch, bundles)
    assert [(plan["first/backup/small"], plan["second/primary/web"]) for plan in plans] == [("n1", None)] * len(SPEEDS)


@pytest.mark.parametrize("seed", range(share(30)))
def test_competing_bundles_get_the_same_nodes_at_any_speed(fleet, monkeypatch, seed):
    random = Random(seed)

    def pick(*choices):
        return random.choice(choices)

    fleet.apply("pool/local", a_pool(tiers=[FIXED, *pick([], [a_tier()])]))
    for number in range(pick(2, 3, 4)):
        fleet.join(f"n{number}", pick(3, 4))
    bundles = {name: draw_bundle(pick) | pick({}, BACKUP) for name in random.sample("abcd", pick(3, 4))}
    first, *others = plans_at_every_speed(fleet, monkeypatch, bundles)
    assert others == [first] * len(others)
