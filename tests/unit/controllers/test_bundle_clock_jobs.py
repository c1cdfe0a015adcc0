"""Bundles with cron jobs: cron runs never make a bundle unready or broken."""

from __future__ import annotations

from typing import Literal

from rmctl.resources.kinds.job import Clock, Run
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import BundleStage

NIGHTLY = {"cron": "0 3 * * *"}


def rests(on: BundleStage, name: str, outcome: Literal["succeeded", "failed"] = "succeeded") -> None:
    ready = (True, "Scheduled") if outcome == "succeeded" else (False, "RunFailed")
    on.job(name, "scheduled", ready, schedule=Clock(runs=(Run(time=1.0, outcome=outcome),)))


def test_a_bundle_of_only_cron_jobs_is_ready_and_has_no_available_condition() -> None:
    on = BundleStage.of(a_job_entry("dump", schedule=NIGHTLY), a_job_entry("tidy", schedule=NIGHTLY))
    on.run()
    for name in ("ch.primary.dump", "ch.primary.tidy"):
        rests(on, name)
    on.run()
    assert on.said() == ("True", "Scheduled", "2 jobs by the clock")
    assert on.said("Available") is None


def test_a_failed_run_is_reported_without_breaking_the_bundle() -> None:
    on = BundleStage.of(a_job_entry("web"), a_job_entry("dump", schedule=NIGHTLY)).up()
    rests(on, "ch.primary.dump", "failed")
    on.run()
    assert on.said() == ("True", "AllRunning", "1 of 1 job runs, 1 job by the clock; last run failed: dump")
    assert on.said("Available") == ("True", "PrimaryRunning", "the primary copy runs")


def test_cron_jobs_are_unaffected_by_a_bundle_restart_or_a_broken_bundle() -> None:
    on = BundleStage.of(a_job_entry("web"), a_job_entry("dump", schedule=NIGHTLY)).up()
    on.change(restartedAt="1970-01-12T13:00:00Z").run()
    assert (on.jobs["ch.primary.web"].spec.restarted_at, on.jobs["ch.primary.dump"].spec.restarted_at) == (
        997_200.0,
        None,
    )
    on.given_up("ch.primary.web", "RestartCeiling: exit 1")
    on.run()
    assert [job.spec.placing_stopped for _, job in sorted(on.jobs.items())] == [False, True]
