"""The counters that each commit notification increments."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.metrics.endpoint import COUNTERS, Counters, counter_names
from rmctl.controllers.registry import WATCHES
from rmctl.resources.kinds.job import Restarts
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.notifications import EffectFinished, EventRecorded, Released, Reserved
from rmctl.store.store import Store
from tests.support.builders import a_job_spec
from tests.support.cloud_fleet import cloud_fleet
from tests.support.fake_environment import FakeClock

JOB = Ref("job", "ch-1.primary.web", "default")
ALLOCATION = Allocation("a", "u", JOB, "i", "local", "node-a", 1000)


@pytest.mark.req("F340", "F341")
@pytest.mark.parametrize(
    ("notification", "names"),
    [
        (Reserved(ALLOCATION), ("rm_placements_attempted_total",)),
        (Released(ALLOCATION), ()),
        (EventRecorded(JOB, "PlacementFailed"), ("rm_placements_attempted_total", "rm_placements_failed_total")),
        (EventRecorded(JOB, "JobUpdated"), ()),
        (EventRecorded(JOB, "JobDropped"), ("rm_jobs_dropped_total",)),
        (EventRecorded(Ref("bundle", "ch-1", "default"), "BundleBroken"), ("rm_bundles_broken_total",)),
        (EffectFinished("StartJob", "applied", ""), ("rm_placements_succeeded_total",)),
        (EffectFinished("StartJob", "pending", ""), ()),
        (EffectFinished("StartJob", "indeterminate", ""), ()),
        (EffectFinished("StartJob", "rejected", "cancelled"), ()),
        (EffectFinished("StartJob", "rejected", "JOB_REJECTED_NO_CAPACITY"), ("rm_jobs_rejected_total",)),
        (EffectFinished("StartJob", "rejected", "UNSUPPORTED"), ("rm_placements_dispatch_failed_total",)),
        (EffectFinished("StopJob", "rejected", "UNSUPPORTED"), ()),
        (EffectFinished("PrepareJob", "applied", ""), ("rm_placements_succeeded_total",)),
        (EffectFinished("StartPreparedJob", "applied", ""), ()),
        (EffectFinished("StartSlots", "applied", ""), ("rm_placements_succeeded_total",)),
        (EffectFinished("StartSlots", "rejected", "UNSUPPORTED"), ("rm_placements_dispatch_failed_total",)),
        (EffectFinished("RunMachine", "rejected", "cancelled"), ()),
    ],
)
def test_each_notification_increments_its_counters_once(notification, names):
    assert counter_names(notification) == names
    assert set(names) <= set(COUNTERS)


@pytest.mark.req("F340", "F341")
def test_a_failed_launch_is_a_failed_dispatch_and_the_start_on_the_next_instance_succeeds_once(tmp_path, clouds):
    with cloud_fleet(tmp_path, clouds, "aws") as fleet:
        counters = Counters(fleet.store)
        fleet.cloud.full.add(fleet.zones[0])
        fleet.deploy(fleet.tier("sold-out"), fleet.tier("other", zones=slice(1, 2)))
        fleet.run(300, until=fleet.is_running)
    counts = {sample.name: sample.value for metric in counters.metrics() for sample in metric.samples}
    assert counts["rm_placements_dispatch_failed_total"] == 1
    assert counts["rm_placements_succeeded_total"] == 1


def test_restarts_are_counted_by_cause(tmp_path: Path) -> None:
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    counters = Counters(store)

    def write(tx: Any) -> None:
        job = resources.create(tx, JOB, a_job_spec())
        for restarts in (Restarts(failed=1), Restarts(failed=2, lost=1), Restarts(failed=2, lost=1)):
            job = resources.replace_status(tx, job, job.status.model_copy(update={"restarts": restarts}))

    store.write(write)
    store.close()
    (family,) = (metric for metric in counters.metrics() if metric.name == "rm_job_restarts")
    assert {sample.labels["cause"]: sample.value for sample in family.samples} == {
        "failed": 2,
        "lost": 1,
        "reclaimed": 0,
        "moved": 0,
    }
