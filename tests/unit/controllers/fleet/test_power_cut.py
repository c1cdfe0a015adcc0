"""A node that comes back from a power cut, with a clock that is behind."""

from __future__ import annotations

from dataclasses import replace

from rmctl.store.nodes import KEEP_ENDED
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.shop_bundle import DB, deploy, service, set_active


def test_an_exit_that_is_dated_before_the_retained_ones_is_not_lost(fleet) -> None:
    deploy(fleet, service("db"))
    for _ in range(KEEP_ENDED):
        set_active(fleet, active=False)
        set_active(fleet, active=True)
    fleet.advance(70, step=10)
    agent, instance = fleet.agents["a"], fleet.get(DB).status.instance_id
    exited = replace(agent.instances[instance], state="exited", cause="nodeLost", reason="node restarted", at=1.0)
    agent.instances[instance], agent.reports = exited, agent.reports + 1
    fleet.facts.report("a", agent.reports, exited)
    fleet.advance(1)
    status = fleet.get(DB).status
    assert (status.last_exit.reason, status.restarts.failed) == ("node restarted", 0)
