"""A job that cannot use its turn to move holds up no other job, and a drain says why it stays."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.controllers.fleet import drains
from rmctl.controllers.kinds.job.controller import JobController
from rmctl.store import queue, resources
from rmctl.store.capacity.move_slots import FALLBACK_SECONDS
from rmctl.store.pauses import PAUSED
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import FIXED, ElasticFleet, elastic_fleet, ref_of

pytestmark = pytest.mark.slow
JOBS = 5


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[ElasticFleet]:
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", {"tiers": [FIXED]})
        fleet.join("old")
        for number in range(JOBS):
            fleet.apply(f"bundle/b{number}", a_bundle(a_job_entry(requirements={"requiredCapacity": 0.1})))
        fleet.join("new")
        yield fleet


@pytest.fixture
def failing(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The names of the jobs whose reconciles raise an exception."""
    names, decide = set(), JobController.decide

    def decide_or_fail(self, job, view, facts):
        if job.name in names:
            raise RuntimeError("a defect")
        return decide(self, job, view, facts)

    monkeypatch.setattr(JobController, "decide", decide_or_fail)
    return names


def start_drain(fleet: ElasticFleet) -> list:
    """Start a drain whose first move waits for its new instance, and return the other jobs in the queue's order."""
    fleet.becomes_ready = False
    fleet.write(lambda tx: drains.request(tx, "old", {}))
    fleet.becomes_ready = True
    queued = sorted((job for job in fleet.list("job") if job.status.node == "old"), key=lambda job: job.uid)
    assert len(queued) == JOBS - 1
    return queued


def finish_first_move(fleet: ElasticFleet) -> None:
    agent = fleet.agents["new"]
    (instance,) = (instance for instance in agent.instances.values() if instance.state == "running")
    agent.report(instance.id, state="ready", ready_at=fleet.clock.time)
    fleet.advance(1)


def remaining(fleet: ElasticFleet) -> set[str]:
    return {job.name for job in fleet.list("job") if job.status.node == "old"}


def test_jobs_whose_reconciles_are_failing_are_skipped(fleet: ElasticFleet, failing: set[str]) -> None:
    for job in start_drain(fleet)[:2]:
        failing.add(job.name)
        fleet.write(lambda tx, ref=job.ref: queue.enqueue(tx, ref))
    finish_first_move(fleet)
    assert remaining(fleet) == failing


def test_the_next_job_takes_the_turn_of_one_that_fails_just_then(fleet: ElasticFleet, failing: set[str]) -> None:
    queued = start_drain(fleet)
    failing.add(queued[0].name)
    finish_first_move(fleet)
    fleet.advance(FALLBACK_SECONDS - 2)
    assert remaining(fleet) == {job.name for job in queued}
    fleet.advance(2)
    assert remaining(fleet) == failing


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("kind", ["job", "bundle"])
def test_a_drain_names_the_pause_that_holds_a_job(fleet: ElasticFleet, kind: str, is_queued: bool) -> None:
    job = start_drain(fleet)[0] if is_queued else fleet.list("job")[0]
    paused = job.ref if kind == "job" else ref_of(f"bundle/{job.spec.bundle}")

    def annotate(annotations: dict[str, str]) -> None:
        fleet.write(lambda tx: resources.replace(tx, resources.get(tx, paused), annotations=annotations))

    annotate({PAUSED: "debugging"})
    if is_queued:
        finish_first_move(fleet)
    else:
        fleet.write(lambda tx: drains.request(tx, "old", {}))
    fleet.advance(10)
    (entry,) = (entry for entry in fleet.get("drain/old").status.jobs if entry.status != "migrated")
    assert (entry.status, entry.obstacle) == ("stuck", "Paused")
    assert entry.reason.endswith(f"debugging. Run `rmctl resume {paused}` to resume it")
    annotate({})
    fleet.advance(10)
    assert fleet.get("drain/old").status.phase == "done"


@pytest.mark.parametrize("kind", ["job", "bundle"])
def test_a_job_that_is_paused_in_mid_move_holds_up_no_other(fleet: ElasticFleet, kind: str) -> None:
    start_drain(fleet)
    (job,) = (job for job in fleet.list("job") if job.status.node == "new")
    paused = job.ref if kind == "job" else ref_of(f"bundle/{job.spec.bundle}")
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, paused), annotations={PAUSED: "debugging"}))
    fleet.advance(5)
    assert remaining(fleet) == set()
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, paused), annotations={}))
    finish_first_move(fleet)
    assert {migration.status.outcome for migration in fleet.list("migration")} == {"done"}


def test_a_drain_names_the_pause_that_has_interrupted_a_move(fleet: ElasticFleet) -> None:
    fleet.becomes_ready = False
    fleet.write(lambda tx: drains.request(tx, "old", {"strategy": "overlap"}))
    fleet.becomes_ready = True
    (job,) = (job for job in fleet.list("job") if job.status.move.phase == "startingTarget")
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, job.ref), annotations={PAUSED: "debugging"}))
    fleet.advance(10)
    (entry,) = (entry for entry in fleet.get("drain/old").status.jobs if entry.status != "migrated")
    assert (entry.status, entry.obstacle) == ("stuck", "Paused")
