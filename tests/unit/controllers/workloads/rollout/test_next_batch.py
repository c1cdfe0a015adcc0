"""Which jobs receive a new version next, and when a rollout pauses, halts and ends."""

from __future__ import annotations

import pytest

from rmctl.controllers.workloads.rollout.batches import JobCrash, Policy
from rmctl.resources.kinds.rollout import Halt, RolloutProgress, Suspension
from tests.support.rollout_stage import RolloutStage

NODES = Policy(skips_down=True)


def test_the_first_batch_must_pass_and_later_ones_need_only_be_ready() -> None:
    stage = RolloutStage.of("a b c", Policy(min_ready_seconds=30)).change()
    assert stage.run() == ("a",)
    assert stage.ready("a").run() == ()
    assert stage.batch.next_check == stage.now + 30
    assert stage.after(30).run() == ("b",)
    assert stage.ready("b").run() == ("c",)
    stage.ready("c").after(29).run()
    assert stage.progress.is_active
    stage.after(1).run()
    assert stage.progress == RolloutProgress(target=stage.version.target)


def test_min_ready_time_restarts_when_a_job_becomes_unready() -> None:
    stage = RolloutStage.of("a b", Policy(min_ready_seconds=30)).change()
    stage.run()
    stage.ready("a").after(20).down("a").run()
    assert stage.ready("a").after(20).run() == ()
    assert stage.after(10).run() == ("b",)


def test_max_unavailable_is_a_sliding_window_per_group() -> None:
    stage = RolloutStage.of("web/a web/b web/c web/d db/e db/f db/g", Policy(max_unavailable=2)).change()
    assert stage.run() == ("e", "f", "a", "b")
    assert stage.ready("b").run() == ("c",)


def test_a_crash_halts_the_rollout_even_after_the_job_has_passed_and_recovered() -> None:
    stage = RolloutStage.of("a b c").change()
    stage.run()
    stage.ready("a").run()
    assert stage.crash("a").ready("a").ready("b").run() == ()
    assert stage.progress.halt == Halt(reason="Failed", job="a", message="a: exit 1")
    assert stage.set("a", failure=None).after(3600).run() == ()


def test_halt_clears_once_every_job_is_updated_and_healthy() -> None:
    stage = RolloutStage.of("a").change()
    stage.run()
    stage.crash("a").run()
    assert stage.progress.halt is not None
    stage.ready("a").run()
    assert not stage.progress.is_active


def test_a_crash_from_before_the_release_does_not_count() -> None:
    stage = RolloutStage.of("a b").change()
    stage.run()
    stage.crash("b").ready("b").run()
    stage.ready("a").run()
    stage.run()
    assert (stage.members["b"].state, stage.progress.halt) == ("unready", None)


def test_a_crash_in_an_unchanged_group_does_not_count() -> None:
    stage = RolloutStage.of("web/a web/b db/c").change("web")
    stage.run()
    assert stage.crash("c").ready("a").run() == ("b",)


def test_an_excused_crash_stays_excused() -> None:
    stage = RolloutStage.of("a b").change()
    stage.run()
    stage.set("a", failure=JobCrash(1, "exit 1", excused=True)).run()
    assert stage.set("a", failure=JobCrash(1, "exit 1")).ready("a").run() == ("b",)


def test_a_change_of_another_group_does_not_release_a_version_that_has_crashed() -> None:
    stage = RolloutStage.of("web/a web/b db/c").change("web")
    stage.run()
    stage.crash("a").run()
    assert stage.ready("a").change("db").run() == ()
    assert stage.change("web").run() == ("c", "a")


def test_down_jobs_are_updated_together_unless_the_version_is_unproven() -> None:
    stage = RolloutStage.of("a b c d").crash("a").crash("b").change()
    assert stage.run() == ("a", "b")
    assert stage.down("c").run() == ()
    assert stage.ready("a").ready("b").run() == ("c",)


def test_a_job_that_is_down_for_a_move_keeps_its_version_until_the_first_batch_has_passed() -> None:
    stage = RolloutStage.of("a b c", Policy(min_ready_seconds=60)).change()
    stage.run()
    assert stage.ready("a").after(5).down("c").run() == ()
    assert stage.progress.suspended == Suspension(reason="MinReady", since=stage.now)
    assert stage.after(55).run() == ("c",)


def test_a_job_that_is_down_is_not_held_while_the_changed_job_is_the_last_ready_one() -> None:
    stage = RolloutStage.of("a b", Policy(canary=1)).change()
    stage.run()
    assert stage.crash("b").set("a", state="lastReady").run() == ("b",)


def test_an_exempt_job_changes_immediately_and_is_not_waited_for() -> None:
    stage = RolloutStage.of("a b c", Policy(min_ready_seconds=5)).set("c", exempt=True).change()
    assert stage.run() == ("c", "a")
    assert stage.crash("c").ready("a").after(5).run() == ("b",)
    stage.ready("b").after(5).run()
    assert not stage.progress.is_active


@pytest.mark.parametrize("all_at_once", [False, True])
def test_a_canary_pauses_once_it_has_passed_until_it_is_promoted(all_at_once: bool) -> None:
    policy = Policy(canary=1, max_unavailable=2, min_ready_seconds=5, timeout_seconds=60, all_at_once=all_at_once)
    stage = RolloutStage.of("a b c", policy).change()
    assert stage.run() == ("a",)
    stage.ready("a").run()
    assert not stage.progress.is_paused
    stage.after(5).run()
    assert stage.progress.suspended == Suspension(reason="Canary", since=stage.now)
    assert (stage.after(1000).down("c").run(), stage.progress.halt) == ((), None)
    assert stage.promote().run() == ("c", "b")
    assert (stage.progress.suspended, stage.progress.suspended_seconds) == (None, 5 + 1000)


def test_a_promotion_does_not_cover_the_next_version() -> None:
    stage = RolloutStage.of("a b c", Policy(canary=1)).change()
    stage.run()
    stage.promote().ready("a").change().run()
    assert (stage.ready("a").run(), stage.progress.is_paused) == ((), True)


def test_jobs_that_already_have_the_version_are_not_canaries() -> None:
    stage = RolloutStage.of("a b c", Policy(canary=1)).change().set("c", state="ready")
    assert stage.run() == ("a",)


def test_a_promotion_resumes_a_halt_without_the_failed_job_and_the_next_crash_halts_again() -> None:
    stage = RolloutStage.of("a b c").change()
    stage.run()
    stage.crash("a").run()
    assert stage.promote().after(1).crash("a").run() == ("b",)
    stage.crash("b").run()
    assert stage.progress.halt == Halt(reason="Failed", job="b", message="b: exit 1")


def test_a_timeout_halts_until_the_job_is_ready_and_does_not_run_while_it_waits_for_a_permit() -> None:
    stage = RolloutStage.of("a b", Policy(timeout_seconds=60)).change()
    stage.run()
    stage.after(60).set("a", state="busy").run()
    assert (stage.progress.halt, stage.progress.suspended) == (None, Suspension(reason="Busy", since=stage.now))
    stage.after(500).down("a").run()
    assert (stage.progress.halt, stage.progress.suspended_seconds) == (None, 500)
    stage.after(60).run()
    assert stage.progress.halt == Halt(reason="TimedOut", job="a", message="a: not ready with the new spec within 1m")
    assert (stage.ready("a").run(), stage.progress.halt) == (("b",), None)


def test_a_stuck_job_halts_until_it_recovers() -> None:
    stage = RolloutStage.of("a b c", Policy(max_unavailable=2)).change()
    stage.run()
    assert stage.set("a", stuck="no such image").ready("b").run() == ()
    assert (stage.set("a", stuck="").run(), stage.progress.halt, stage.run()) == ((), None, ())
    assert stage.ready("a").run() == ("c",)


def test_each_failed_node_service_fix_goes_to_the_already_broken_node() -> None:
    stage = RolloutStage.of("a b c", NODES)
    for _ in range(3):
        assert stage.change().run() == ("a",)
        assert (stage.after(1).crash("a").run(), stage.progress.halt is not None) == ((), True)
    assert stage.change().run() == ("a",)
    assert stage.ready("a").run() == ("b",)


def test_node_that_never_ran_the_first_version_does_not_block_the_second() -> None:
    stage = RolloutStage.of("a b c", NODES, state="missing")
    stage.run()
    stage.down("a").ready("b").ready("c").run()
    assert not stage.progress.is_active
    assert stage.change().run() == ("a", "b")
    assert stage.crash("a").ready("b").run() == ("c",)


def test_a_primary_that_is_waiting_for_a_dependency_does_not_hold_back_its_backup() -> None:
    """The dependency's primary is updated only after every backup, so all three would wait forever."""
    stage = RolloutStage.of("web/w app/a app/b").set("b", backup=True).change()
    stage.set("a", state="busy", gated=True)
    assert stage.run() == ("b",)
    assert stage.ready("b").run() == ("w",)
