"""A list of another bundle's addresses stays current while one of the listed jobs is waiting for its data."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet.volumes import requests as volume_requests
from tests.support.builders import a_job_entry, a_pool
from tests.support.elastic_fleet import elastic_fleet, ref_of
from tests.support.shop_bundle import SHOP, WEB, declare_lost

PROXY = "job/front/primary/proxy"


@pytest.fixture
def fleet(tmp_path, clouds):
    """`web` runs on a, and `web-2` is waiting for its volume on b, which is lost."""
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("a", 4)
        deploy(fleet, count=1)
        fleet.apply("bundle/front", {"pool": "local", "jobs": [a_proxy()]})
        fleet.join("b", 4)
        deploy(fleet, count=2)
        fleet.join("c", 4)
        declare_lost(fleet, "b")
        assert (listed(fleet), fleet.condition(f"{WEB}-2")[0]) == (["a", "b"], "WaitingForVolume")
        yield fleet


def a_proxy():
    return a_job_entry("proxy", env={"TO": "${job.shop/web.all}"}, requirements={"requiredCapacity": 0.1})


def deploy(fleet, count):
    requirements = {"requiredCapacity": 3, "requiredHostPorts": ["8000/tcp"], "essential": False}
    web = a_job_entry("web", count=count, image="app:1", container={"volumes": {"/d": "d"}}, requirements=requirements)
    fleet.apply(SHOP, {"pool": "local", "persistentVolumes": True, "jobs": [web]})
    fleet.advance(5)


def listed(fleet):
    (places,) = fleet.get(PROXY).spec.peers.values()
    return [place.node for place in places]


def test_the_list_follows_a_job_that_moves(fleet):
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of("volume/shop/primary/web/d"), "move", force=True))
    fleet.advance(10, step=2)
    assert (fleet.get(WEB).status.node, listed(fleet)) == ("c", ["c", "b"])


def test_the_list_gains_a_new_job(fleet):
    deploy(fleet, count=3)
    assert listed(fleet) == ["a", "b", "c"]
