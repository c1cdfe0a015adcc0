"""An apply that moves a route to another bundle says if that takes it down."""

from __future__ import annotations

import pytest

from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.queries import WriteOptions
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import a_document
from tests.support.traffic_fleet import traffic_fleet

ROUTE = {"host": "shop.example", "tls": False}


@pytest.fixture
def fleet(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as instance:
        instance.set_up(3)
        yield instance


def apply(fleet, **routes):
    """Apply a bundle per keyword, and return the warnings."""
    requirements = {"requiredHostPorts": ["8080+/tcp"]}
    specs = {name: a_bundle(a_job_entry(routes=own, requirements=requirements)) for name, own in routes.items()}
    submissions = [read(a_document(name=name, spec=spec)) for name, spec in specs.items()]
    written = fleet.store.write(lambda tx: batch.apply(tx, submissions, WriteOptions("rmctl")))
    fleet.advance(10)
    return [warning for result in written for warning in result.warnings if "moves from" in warning]


def test_moving_a_route_to_a_job_that_is_not_ready_warns_of_the_downtime(fleet):
    assert apply(fleet, old=[ROUTE]) == []
    (warning,) = apply(fleet, old=[], new=[ROUTE])
    assert warning.startswith('shop.example moves from bundle/old immediately, so it is down until "web" is ready')


def test_following_that_advice_moves_the_route_without_a_restart(fleet):
    apply(fleet, old=[ROUTE], new=[])
    instance = fleet.get("job/new.primary.web").status.instance_id
    assert apply(fleet, old=[], new=[ROUTE]) == []
    assert fleet.get("job/new.primary.web").status.instance_id == instance
    route = fleet.get("route/shop.example").spec
    assert (route.bundle, route.is_ready) == ("new", True)
