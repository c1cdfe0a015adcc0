"""`deleteAfterSeconds`: a bundle's deletion is scheduled from the time its last job finishes."""

from __future__ import annotations

from rmctl.resources.kinds.job import LastExit
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import BundleStage

WEB, DB = "ch.primary.web", "ch.primary.db"
COMPLETED = ("completed", (True, "Completed"))


def delete_at(stage: BundleStage) -> float | None:
    stage.run()
    return stage.bundle.status.delete_at


def test_the_timer_starts_at_the_last_exit_and_a_restart_cancels_it() -> None:
    stage = BundleStage.of(a_job_entry("web"), a_job_entry("db"), deleteAfterSeconds=60)
    assert delete_at(stage) is None
    stage.all()
    stage.job(WEB, *COMPLETED, last_exit=LastExit(at=stage.now - 5, code=0))
    assert delete_at(stage) is None
    stage.job(DB, "dropped", (False, "Dropped"), last_exit=LastExit(at=stage.now - 3, code=1))
    assert delete_at(stage) == stage.now + 57

    stage.change(restartedAt="2100-01-01T00:00:00Z")
    assert delete_at(stage) is None
    stage.job(WEB, "pending", (False, "Starting"))
    stage.job(DB, "pending", (False, "Starting"))
    assert delete_at(stage) is None


def test_the_timer_for_a_job_that_never_ran_starts_when_it_fails() -> None:
    stage = BundleStage.of(deleteAfterSeconds=60)
    stage.run()
    stage.mark_failed(WEB, "InvalidSpec: no").run()
    stage.mark_observed()
    assert delete_at(stage) == stage.now + 60
    stage.now += 30
    assert delete_at(stage) == stage.now + 30


def test_a_bundle_without_delete_after_seconds_is_not_deleted() -> None:
    stage = BundleStage.of().up()
    stage.job(WEB, *COMPLETED, last_exit=LastExit(at=stage.now, code=0))
    assert delete_at(stage) is None
