"""After a move, a job's status describes its new node."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet import drains
from rmctl.resources.devices import Device
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import clouds_in
from tests.support.elastic_fleet import elastic_fleet

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("strategy", "cause"), [("stopThenStart", "drain"), ("overlap", "drain"), ("overlap", "update")]
)
def test_a_moved_job_reports_the_gpu_of_its_new_node(tmp_path_factory, strategy, cause):
    requirements = {"requiredCapacity": 1, "devices": [{"class": "gpu", "count": 1}]}
    entry = a_job_entry("web", migrationStrategy=strategy, requirements=requirements)
    with (
        clouds_in(tmp_path_factory.mktemp("clouds")) as clouds,
        elastic_fleet(tmp_path_factory.mktemp("fleet"), clouds) as fleet,
    ):
        fleet.apply("pool/local", a_pool())
        fleet.join("a", zone="zone-a", devices=(Device("GPU-a", "gpu"),))
        fleet.apply("bundle/shop", a_bundle(entry))
        fleet.join("b", zone="zone-b", devices=(Device("GPU-b", "gpu"),))
        if cause == "drain":
            fleet.write(lambda tx: drains.request(tx, "a", {}))
        else:
            fleet.apply("bundle/shop", a_bundle({**entry, "env": {"VERSION": "2"}}))
        fleet.advance(3)
        status = fleet.get("job/shop/primary/web").status
    assert (status.node, status.zone, status.devices) == ("b", "zone-b", ("GPU-b",))
