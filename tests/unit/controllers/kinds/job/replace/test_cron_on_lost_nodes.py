"""A cron run outlasts the connection to its node, so `onDisconnect` decides whether two runs can be concurrent."""

from __future__ import annotations

from tests.fixtures.traffic_fleets import one_node_traffic_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import variants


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
    # With `skip`, even a run that has stopped itself counts until its node returns or is given up.
    assert bool(fleet.agents["b"].starts) == ((rule, overlap) == ("stop", "replace"))
