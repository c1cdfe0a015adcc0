"""A cron run outlasts the connection to its node, so `onDisconnect` decides whether two runs can be concurrent."""

from __future__ import annotations

import pytest

from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import clouds_in
from tests.support.disruptions import variants
from tests.support.traffic_fleet import traffic_fleet


@pytest.fixture(scope="module")
def clouds(tmp_path_factory):
    with clouds_in(tmp_path_factory.mktemp("clouds")) as instance:
        yield instance


@pytest.fixture
def fleet(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("a")
        yield fleet


@variants(("rule", "overlap"), ("hold", "skip"), ("hold", "replace"), ("stop", "skip"), ("stop", "replace"))
def test_no_run_starts_while_an_earlier_one_may_be_running(fleet, rule, overlap):
    entry = a_job_entry("tick", schedule={"cron": "* * * * *", "overlap": overlap}, onDisconnect=rule)
    fleet.apply("bundle/reports", a_bundle(entry))
    fleet.advance(65 - fleet.clock.time % 60, step=5)
    assert len(fleet.agents["a"].starts) == 1
    fleet.join("b")
    fleet.unheard.add("a")
    fleet.disconnect("a")
    for _ in range(30):
        fleet.advance(5, step=5)
        has_stopped = rule == "stop" and fleet.get("node/a").status.phase == "lost"
        assert has_stopped or not fleet.agents["b"].starts
    assert bool(fleet.agents["b"].starts) == (rule == "stop")
