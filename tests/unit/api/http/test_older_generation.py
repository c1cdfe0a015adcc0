"""A Ready condition from an older generation is never shown as ready."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http import summary
from rmctl.api.http.presenters.registry import present
from rmctl.cli.client import waiting
from rmctl.cli.views import wire
from rmctl.controllers.registry import WATCHES
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.wire import to_wire
from rmctl.store import resources
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.indexed import gauge


@pytest.fixture
def changed(tmp_path: Path):
    """A stored pool that was ready, immediately after a spec change."""
    store = Store.open(tmp_path, FakeClock(), WATCHES)

    def write(tx) -> Any:
        pool = resources.create(tx, POOL, a_pool())
        status = PoolStatus(conditions=(condition("Ready", True, "HasCapacity", "1 node"),))
        ready = resources.replace_status(tx, pool, status)
        return ready, resources.replace(tx, ready, document=a_pool(maxRestartsPerHour=1))

    before, after = store.write(write)
    yield store, before, after
    store.close()


@pytest.mark.req("T10")
def test_ready_from_an_older_generation_is_shown_as_unknown_everywhere(changed) -> None:
    store, before, after = changed
    observed = []
    for resource in (before, after):
        document = to_wire(resource)
        goal = waiting.parse_goal("Ready")
        observed.append(
            {
                "rmctl get": wire.ready(document).status,
                "rmctl wait": bool(goal.reached(document)),
                "pages and tables": summary.presenter_of(document, 0.0).ready.status,
                "why of its owner": present(resource, 0.0).status_row()[1],
            }
        )
    counted = gauge(store, "rm_resources")
    current = {"rmctl get": "True", "rmctl wait": True, "pages and tables": "True", "why of its owner": "True"}
    stale = {"rmctl get": "Unknown", "rmctl wait": False, "pages and tables": "Unknown", "why of its owner": "Unknown"}
    assert observed == [current, stale]
    assert counted == {("pool", "Ready", "Unknown", "HasCapacity"): 1}
