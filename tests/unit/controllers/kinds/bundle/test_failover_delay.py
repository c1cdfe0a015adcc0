"""`failover.afterSeconds` also holds when it is longer than the pool's `silentSeconds`."""

from __future__ import annotations

import pytest

from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.disrupted_shop import FAILOVER, SHOP, WEB, apply, process
from tests.support.disruptions import active_role

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("interrupted", ["nothing", "the standby's agent", "the server"])
def test_an_interruption_elsewhere_does_not_hasten_a_switch(fleet, interrupted):
    apply(fleet, process("web"), **FAILOVER | {"failover": {"afterSeconds": 40}})
    fleet.advance(2)
    active, standby = (fleet.get(job).status.node for job in (WEB, "job/shop/backup/web"))
    fleet.disconnect(active)
    fleet.advance(1)
    if interrupted == "the standby's agent":
        fleet._connect(fleet.agents[standby])
    elif interrupted == "the server":
        fleet.restart_server()
    fleet.advance(38)
    assert active_role(fleet, SHOP) == ("primary", "Initial")
    fleet.advance(4)
    assert active_role(fleet, SHOP) == ("backup", "Overdue")
