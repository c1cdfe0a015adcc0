"""For a minute after a protected job has failed its probe, only a later request passes its protection."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet import drains
from rmctl.resources.kinds.migration import JOB_UID_LABEL
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import has_stop, protect
from tests.support.elastic_fleet import ref_of
from tests.support.traffic_fleet import traffic_fleet

pytestmark = pytest.mark.slow
SHOP, WEB = "bundle/shop", "job/shop/primary/web"


@pytest.fixture
def fleet(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(2)
        update(fleet, "1")
        protect(fleet, SHOP)
        yield fleet


def update(fleet, version="2", **fields):
    fleet.apply(SHOP, a_bundle(a_job_entry("web", env={"V": version}, **fields)))


def migrate(fleet):
    spec, labels = {"job": "shop/primary/web"}, {JOB_UID_LABEL: fleet.get(WEB).uid}
    fleet.write(lambda tx: resources.create(tx, ref_of("migration/away"), spec, labels=labels))


def drain(fleet):
    node = fleet.get(WEB).status.node
    fleet.write(lambda tx: drains.request(tx, node, {}))


def flap(fleet, seconds, job=WEB):
    fleet.advance(1)
    fleet.set_ready(job, ready=False)
    fleet.advance(seconds, step=10)


@pytest.mark.parametrize("disrupt", [update, migrate, drain])
def test_a_waiting_request_passes_only_once_the_failure_has_lasted(fleet, disrupt):
    before = fleet.get(WEB)
    disrupt(fleet)
    flap(fleet, 50)
    assert not has_stop(fleet, before)
    fleet.set_ready(WEB, ready=True)
    flap(fleet, 50)
    assert not has_stop(fleet, before)
    fleet.advance(20, step=5)
    assert has_stop(fleet, before)


@pytest.mark.parametrize("disrupt", [update, migrate, drain])
def test_a_later_request_passes_immediately(fleet, disrupt):
    before = fleet.get(WEB)
    flap(fleet, 10)
    disrupt(fleet)
    fleet.advance(3)
    assert has_stop(fleet, before)


def test_an_update_that_was_waiting_for_its_turn_is_not_a_later_request(fleet):
    update(fleet, "1", count=2)
    before = fleet.get(f"{WEB}-2")
    update(fleet, "2", count=2)
    flap(fleet, 20, f"{WEB}-2")
    assert not has_stop(fleet, before)
    update(fleet, "3", count=2)
    assert has_stop(fleet, before)
