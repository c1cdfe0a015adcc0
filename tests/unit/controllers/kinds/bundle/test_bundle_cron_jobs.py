"""Bundles with cron jobs: cron runs never make a bundle unready or broken."""

from __future__ import annotations

from typing import Literal

from rmctl.resources.kinds.job import Clock, Run
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import BundleStage

NIGHTLY = {"cron": "0 3 * * *"}


def finish_run(stage: BundleStage, name: str, outcome: Literal["succeeded", "failed"] = "succeeded") -> None:
    ready = (True, "Scheduled") if outcome == "succeeded" else (False, "RunFailed")
    stage.job(name, "scheduled", ready, schedule=Clock(runs=(Run(time=1.0, outcome=outcome),)))


def test_a_bundle_of_only_cron_jobs_is_ready_and_has_no_available_condition() -> None:
    stage = BundleStage.of(a_job_entry("dump", schedule=NIGHTLY), a_job_entry("tidy", schedule=NIGHTLY))
    stage.run()
    for name in ("ch.primary.dump", "ch.primary.tidy"):
        finish_run(stage, name)
    stage.run()
    assert stage.condition_tuple() == ("True", "Scheduled", "2 cron jobs")
    assert stage.condition_tuple("Available") is None


def test_a_failed_run_is_reported_without_breaking_the_bundle() -> None:
    stage = BundleStage.of(a_job_entry("web"), a_job_entry("dump", schedule=NIGHTLY)).up()
    finish_run(stage, "ch.primary.dump", "failed")
    stage.run()
    assert stage.condition_tuple() == (
        "True",
        "AllRunning",
        "1 of 2 jobs running, 1 cron job; last run failed: dump",
    )
    assert stage.condition_tuple("Available") == ("True", "PrimaryRunning", "the primary replica is running")


def test_cron_jobs_are_unaffected_by_a_bundle_restart_or_a_broken_bundle() -> None:
    stage = BundleStage.of(a_job_entry("web"), a_job_entry("dump", schedule=NIGHTLY)).up()
    stage.change(restartedAt="1970-01-12T13:00:00Z").run()
    assert (stage.jobs["ch.primary.web"].spec.restarted_at, stage.jobs["ch.primary.dump"].spec.restarted_at) == (
        997_200.0,
        None,
    )
    stage.mark_failed("ch.primary.web", "RestartCeiling: exit 1")
    stage.run()
    assert [job.spec.placing_stopped for _, job in sorted(stage.jobs.items())] == [False, True]
