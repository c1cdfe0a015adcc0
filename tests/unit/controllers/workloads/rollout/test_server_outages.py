"""A job does not pass on the strength of a status that predates a server outage."""

from __future__ import annotations

import pytest

from rmctl.api.http.write_rules.references import EXPERIMENTS
from rmctl.controllers.admission.node_service import NODE_SERVICES
from rmctl.store.db import meta
from tests.fixtures.controller_fleets import api_user, one_node_fleet  # noqa: F401
from tests.support.canary_bundle import BUNDLE, SERVICE, entry, site

pytestmark = pytest.mark.slow
UPDATE = {"minReadySeconds": 20}
SPECS = {
    BUNDLE: lambda version: site(entry(version), update=UPDATE),
    SERVICE: lambda version: {"pool": "local", "job": {"command": [version]}, "update": UPDATE},
}


@pytest.mark.parametrize("owner", SPECS)
def test_a_rollout_waits_until_the_node_of_its_first_batch_reconnects(fleet, user, owner):
    fleet.write(lambda tx: meta.put(tx, EXPERIMENTS, [NODE_SERVICES]))
    user.apply(owner, SPECS[owner]("good"))
    fleet.advance(21, step=7)
    user.apply(owner, SPECS[owner]("new"))
    awaited = fleet.get(owner).status.rollout.awaited
    node, agent = fleet.agents.popitem()

    fleet.clock.time += 60
    fleet.restart_server()
    fleet.advance(2)

    assert fleet.get(owner).status.rollout.awaited == awaited
    assert f"waiting for node {node} to report on " in fleet.condition(owner)[1]

    fleet.agents[node] = agent
    fleet.restart_server()
    fleet.advance(28, step=7)
    assert fleet.condition(owner)[0] == "AllRunning"
