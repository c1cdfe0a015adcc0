"""A lasting problem wins over a passing state, for jobs, bundles and nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.resources.kinds.job import LastExit
from rmctl.resources.status.health import health_of
from tests.support.alert_stage import AlertStage
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import CEILING, BundleStage
from tests.support.indexed import problems_of
from tests.support.job_stage import JobStage, a_job, complete_start

PROXY: dict[str, Any] = {"readiness": {"tcp": 443}, "requirements": {"requiredHostPorts": ["443/tcp"]}}
WEB = ("ch.primary.web", "ch.primary.web-2", "ch.primary.web-3")


def running(**spec: Any) -> JobStage:
    return JobStage(a_job(**spec)).node("node-a").up()


def verdict(stage: JobStage) -> tuple[str, str]:
    return health_of(stage.job)[1:3]


def in_third_start() -> JobStage:
    stage = running()
    stage.ended(code=1)
    stage.after(5).settle()
    complete_start(stage).ended(code=1)
    stage.after(10).settle()
    return stage


def bundle_with(job: JobStage, **entry: Any) -> BundleStage:
    """Return a bundle whose last job has the conditions of this job."""
    stage = BundleStage.of(a_job_entry(**entry)).up()
    status = job.job.status
    stage.job(max(stage.jobs), status.phase, conditions=status.conditions, blocker=status.blocker).run()
    return stage


def test_a_crash_loop_lasts_until_an_instance_outlives_the_last_one() -> None:
    stage = in_third_start()
    assert (stage.condition_tuple()[1], verdict(stage)) == ("Starting", ("False", "CrashLooping"))
    assert bundle_with(stage).condition_tuple()[:2] == ("False", "CrashLooping")
    complete_start(stage)
    assert (stage.condition_tuple()[1], verdict(stage)) == ("Running", ("False", "CrashLooping"))
    assert bundle_with(stage).condition_tuple()[:2] == ("False", "CrashLooping")
    stage.after(stage.decide().requeue_after).run()
    assert verdict(stage) == ("True", "Running")


def test_a_crash_loop_that_has_ended_does_not_return_without_a_crash() -> None:
    stage = complete_start(in_third_start())
    stage.after(60).run()
    stage.state("node-a", silent=True).run()
    assert (verdict(stage), stage.condition_tuple("CrashLooping")[0]) == (("Unknown", "NodeSilent"), "False")


def test_a_server_that_exits_with_0_is_a_problem() -> None:
    stage = running(**PROXY, restartOn="failure")
    stage.ended(code=0)
    problem = "has exited (exit 0 after 2.5s) and no longer serves 443/tcp"
    assert health_of(stage.job) == ("job", "False", "Exited", problem, True, False, False)
    assert stage.condition_tuple("Stalled")[2].startswith(f"{problem}. Run `rmctl restart job/ch/primary/web` to start")
    replicas, alone = bundle_with(stage, count=3), bundle_with(stage)
    assert replicas.condition_tuple() == ("False", "Exited", "2 of 3 jobs running, 1 exited; 2 of 3 web ready")
    assert [each.condition_tuple("Available")[0] for each in (replicas, alone)] == ["True", "False"]


@pytest.mark.parametrize(
    "spec",
    [
        {"readiness": PROXY["readiness"], "restartOn": "failure"},
        {"requirements": PROXY["requirements"]},
        PROXY | {"runToCompletion": True},
    ],
)
def test_other_jobs_still_complete(spec: dict[str, Any]) -> None:
    stage = running(**spec)
    stage.ended(code=0)
    assert verdict(stage) == ("True", "Completed")


def test_a_stopped_server_may_exit() -> None:
    stage = running(**PROXY).spec(active=False)
    stage.ended(code=0)
    assert verdict(stage)[0] == "True"


@pytest.mark.parametrize(
    ("phase", "reason", "status"),
    [
        ("backoff", "Recovering", {}),
        ("backoff", "CrashLooping", {}),
        ("starting", "Starting", {}),
        ("pending", "NoFit", {}),
        ("dropped", "Dropped", {"terminal": CEILING}),
    ],
)
def test_a_halted_rollout_wins_over_the_state_of_its_job(phase: str, reason: str, status: dict[str, Any]) -> None:
    stage = BundleStage.of(a_job_entry(count=3)).up()
    stage.change(a_job_entry(count=3, command=["new"])).run()
    crash = {"consecutive_failures": 1, "last_exit": LastExit(at=stage.now, code=1, ran_seconds=1, cause="exited")}
    stage.mark_observed().job(WEB[0], "backoff", (False, "Recovering"), **crash).run()
    stage.job(WEB[0], phase, (False, reason), **status).run()
    assert (stage.condition_tuple()[1], stage.condition_tuple("Stalled")[1]) == ("RolloutFailed", "RolloutFailed")
    assert stage.condition_tuple()[2].startswith("has halted: ch/primary/web: exit 1 after 1s; 2 of 3 jobs unchanged")


def test_replicas_that_keep_failing_their_probe_raise_one_alert() -> None:
    stage = BundleStage.of(a_job_entry(count=3)).up()
    stage.job(WEB[1], ready=(False, "NotReady")).job(WEB[2], ready=(False, "NotReady")).run()
    assert stage.condition_tuple() == ("False", "JobNotReady", "1 of 3 jobs running; 1 of 3 web ready")
    watch = AlertStage()
    watch.run()
    owned = (replace(job, owner=stage.bundle.uid) for job in stage.jobs.values())
    watch.problems = [p._replace(since=watch.now) for each in (stage.bundle, *owned) for p in problems_of(each)]
    sent = [[effect.request["subject"] for effect in watch.after(seconds).run()] for seconds in (290, 10, 3600)]
    assert sent == [[], ["rmctl: job/ch/primary/web-2 NotReady"], []]


def test_the_counts_in_a_bundle_message_add_up() -> None:
    entries = (a_job_entry(count=3), a_job_entry("migrate"), a_job_entry("dump", schedule={"cron": "0 0 * * *"}))
    stage = BundleStage.of(*entries).up()
    stage.job("ch.primary.migrate", "completed", (True, "Completed")).run()
    assert stage.condition_tuple() == ("True", "AllRunning", "3 of 5 jobs running, 1 completed, 1 cron job")
