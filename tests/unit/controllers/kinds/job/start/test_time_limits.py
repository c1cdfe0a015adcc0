"""A job's time limit: the failure that it causes, the agents that it needs, and its allocation's estimated end."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.placement_requests import policy_of, request_for
from rmctl.controllers.workloads.disruption.policy import Budget, Request, Subject, Wait, may_disrupt
from rmctl.controllers.workloads.expansion.bundle_jobs import expand, run_fingerprint
from rmctl.placement import place, plan
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.validation import Invalid, parse
from rmctl.store.capacity import ledger
from rmctl.store.errors import InsufficientCapacity
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry
from tests.support.fake_environment import FakeClock
from tests.support.job_stage import START, JobStage, a_job, a_peer

WHOLE_NODE = {"requiredCapacity": 4}


def limited(seconds: float = 60, **spec: object) -> JobStage:
    job = a_job(timeLimitSeconds=seconds, stopGraceSeconds=5, **spec)
    return JobStage(job).node("node-a")


def whole_node(name: str, kind: str = "job", **window: float) -> Allocation:
    return Allocation(name, name, Ref(kind, name, "default"), name, "local", "node-a", 4000, **window)


@pytest.mark.parametrize("code", [0, 1])
def test_a_job_that_reaches_its_limit_fails_whatever_its_exit_code(code: int) -> None:
    stage = limited().up().ended(code=code, cause="timeLimit", reason="exceeded its time limit of 1m")
    assert (stage.job.status.phase, stage.job.status.terminal, stage.allocations) == (
        "dropped",
        "TimeLimit: exceeded its time limit of 1m",
        {},
    )


def test_a_cron_run_that_reaches_its_limit_fails_and_the_schedule_continues() -> None:
    stage = limited(schedule={"cron": "0 * * * *"})
    stage.run()
    stage.now = stage.job.status.schedule.next_run_time
    stage.up().ended(code=None, signal=15, cause="timeLimit", reason="exceeded its time limit of 1m")
    runs = [run.outcome for run in stage.job.status.schedule.runs]
    assert (stage.job.status.phase, runs, stage.condition("Ready").reason) == ("scheduled", ["failed"], "RunFailed")


def test_a_completed_job_has_the_complete_condition() -> None:
    stage = limited().up()
    assert stage.condition("Complete") is None
    assert stage.ended(code=0).condition_tuple("Complete") == ("True", "Completed", "completed: exit 0 after 2.5s")


def test_changing_the_limit_does_not_restart_the_job() -> None:
    assert run_fingerprint(a_job(timeLimitSeconds=60).spec) == run_fingerprint(a_job().spec)


def test_a_drain_lets_a_job_with_a_limit_finish() -> None:
    job = a_peer("ch.primary.fit", spec={"timeLimitSeconds": 60})
    assert may_disrupt(job, (), Request("move"), Budget()) == Wait("RunningToCompletion", Subject.of(job))


def test_the_job_is_not_stopped_at_its_estimated_end() -> None:
    stage = limited().up()
    assert [claim.ends_at for claim in stage.allocations.values()] == [START + 65]
    decision = stage.after(3600).run()
    assert (stage.job.status.phase, decision.effects, decision.ledger_changes) == ("running", (), ())


@pytest.mark.parametrize(("seconds", "phase"), [(95, "starting"), (96, "pending")])
def test_a_job_fits_before_a_booking_only_if_its_limit_and_grace_period_do(seconds: int, phase: str) -> None:
    stage = limited(seconds)
    stage.fleet.put_claim(claim_of(whole_node("later", "reservation", starts_at=START + 100)))
    stage.run()
    assert stage.job.status.phase == phase


@pytest.mark.parametrize("placer", [place, plan])
@pytest.mark.parametrize("has_booking", [False, True])
@pytest.mark.parametrize(
    ("start", "at_once", "fits"), [(50, True, False), (200, True, False), (50, False, False), (100, False, True)]
)
def test_only_a_later_booking_may_rely_on_an_estimated_end(placer, has_booking, start, at_once, fits) -> None:
    stage = limited(requirements=WHOLE_NODE)
    stage.fleet.put_claim(claim_of(whole_node("running", ends_at=START + 100)))
    if has_booking:
        stage.fleet.put_claim(claim_of(whole_node("later", "reservation", starts_at=START + 1000)))
    request = replace(request_for(stage.job.ref, stage.job.spec, (), stage.fleet, now=START + start), at_once=at_once)
    assert placer(request, stage.fleet, policy_of(stage.pool.spec)).placed is fits


def test_the_ledger_holds_an_overrunning_jobs_capacity_but_accepts_a_later_booking() -> None:
    def fill(tx) -> float:
        ledger.set_capacity(tx, "node-a", "local", {"vcpu": (4000, 4000)})
        ledger.reserve(tx, whole_node("overrun", ends_at=tx.now - 1))
        return tx.now

    with closing(Store.in_memory(FakeClock(), WATCHES)) as store:
        now = store.write(fill)
        with pytest.raises(InsufficientCapacity):
            store.write(lambda tx: ledger.reserve(tx, whole_node("next", ends_at=now + 60)))
        store.write(lambda tx: ledger.reserve(tx, whole_node("later", "reservation", starts_at=now + 3600)))


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"timeLimitSeconds": 0}, "spec.jobs[0].timeLimitSeconds: must be >= 1, got 0"),
        (
            {"timeLimitSeconds": 60, "restartOn": "always"},
            "spec.jobs[0].timeLimitSeconds: cannot be combined with restartOn: always, which never completes",
        ),
    ],
)
def test_an_invalid_limit_is_rejected(fields: dict[str, object], error: str) -> None:
    with pytest.raises(Invalid) as raised:
        expand("b", parse(BundleSpec, a_bundle(a_job_entry(**fields)), path="spec"), {})
    assert [f"{problem.path}: {problem.message}" for problem in raised.value.errors] == [error]
