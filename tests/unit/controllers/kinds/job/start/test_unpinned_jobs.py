"""The reason that a job's status gives for running without pinned CPUs."""

from __future__ import annotations

from pathlib import Path

from rmctl.resources.records.agent_report import Inventory
from tests.support.array_fleet import array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import clouds_in
from tests.support.elastic_fleet import DRIVERS


def test_a_job_on_an_agent_that_cannot_pin_says_so(tmp_path: Path) -> None:
    (tmp_path / "clouds").mkdir()
    with clouds_in(tmp_path / "clouds") as clouds, array_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("a")
        old_drivers = tuple(driver for driver in DRIVERS if driver.id != "batch")
        fleet.agents["a"].inventory = Inventory(2000, 2, 4096, "a", drivers=old_drivers)
        fleet.reconnect(fleet.agents["a"])
        fleet.apply("bundle/b", a_bundle(a_job_entry("pinned", requirements={"requiredCores": 1}), a_job_entry("free")))
        assert [fleet.get(f"job/b/primary/{name}").status.unpinned_reason for name in ("pinned", "free")] == [
            "the agent on a is too old to pin jobs; upgrade it, then restart the job",
            None,
        ]
