"""The order in a pool's queue of jobs that were created together."""

from __future__ import annotations

import pytest

from rmctl.controllers.kinds.job.controller import JobController
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import elastic_fleet

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("reconcile_seconds", [0, 0.002])
def test_the_order_does_not_depend_on_the_speed_of_the_server(tmp_path, clouds, monkeypatch, reconcile_seconds):
    decide = JobController.decide

    def decide_slowly(*arguments):
        fleet.clock.time += reconcile_seconds
        return decide(*arguments)

    monkeypatch.setattr(JobController, "decide", decide_slowly)
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool(queue={"fairShare": True}))
        fleet.join("a")
        fleet.apply("bundle/hog", a_bundle(a_job_entry(requirements={"requiredCapacity": 2})))
        entries = (a_job_entry(name, count=2, requirements={"requiredCapacity": 1}) for name in "ab")
        fleet.apply("bundle/shop", a_bundle(*entries))
        fleet.delete("bundle/hog")
        fleet.advance(3)
        assert [job.spec.job_name for job in fleet.list("job") if job.status.node] == ["a", "b"]
