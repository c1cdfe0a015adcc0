"""More jobs than capacity: freed room is filled at once and in order, with few plans that fail."""

from __future__ import annotations

from contextlib import closing

import pytest

from benchmarks.one_thread import OneThread
from rmctl.controllers.fleet import waiting_line
from rmctl.controllers.fleet.waker import FEW_FAILED, FEW_WOKEN, MOST_FAILED, MOST_WOKEN, WIDE_SECONDS
from rmctl.controllers.kinds.job import placement
from rmctl.controllers.runtime.passes import GATHER_SECONDS
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import queue, resources
from rmctl.store.capacity import ledger
from tests.support.builders import a_bundle, a_job_entry

ROOM = 2 * MOST_WOKEN + 10
JOBS = ROOM + MOST_WOKEN + 10


class FullPool(OneThread):
    """One node, whose room for ROOM jobs is taken by claims that a test releases."""

    def __init__(self, folder):
        super().__init__(folder, nodes=1, vcpu=ROOM)
        self.claims = [f"claim-{number}" for number in range(ROOM)]
        owner = Ref("job", "other.primary.j", "default")
        taken = [Allocation(name, name, owner, name, "default", "node-0", 1000) for name in self.claims]
        self.store.write(lambda tx: [ledger.reserve(tx, one) for one in taken])

    def add(self, priorities, vcpu=1):
        """A bundle for each priority."""
        entry = a_job_entry("j", requirements={"requiredCapacity": vcpu})
        specs = {
            Ref("bundle", f"p{one}", "default"): a_bundle(entry, pool="default", priority=one) for one in priorities
        }
        self.store.write(lambda tx: [resources.create(tx, ref, spec) for ref, spec in specs.items()])
        self.wait(2 * WIDE_SECONDS)

    def free(self, jobs, steps=10):
        released, self.claims = self.claims[:jobs], self.claims[jobs:]
        self.store.write(lambda tx: [ledger.release(tx, name) for name in released])
        for _ in range(steps):
            self.wait(GATHER_SECONDS)

    def jobs(self):
        with self.store.read() as tx:
            return resources.list_all(tx, "job")

    def placed(self):
        return sorted(job.spec.priority for job in self.jobs() if job.status.node)

    def count_failed_plans(self, freed, steps=10):
        before = {job.uid: job.status.plans for job in self.jobs()}
        self.free(freed, steps)
        return sum(job.status.plans - before[job.uid] for job in self.jobs() if not job.status.node)


@pytest.fixture
def pool(tmp_path):
    with closing(FullPool(tmp_path)) as made:
        yield made


def test_a_large_gain_is_filled_at_once_by_priority(pool):
    pool.add(range(JOBS))
    assert pool.count_failed_plans(ROOM) == MOST_WOKEN
    assert pool.placed() == list(range(JOBS - ROOM, JOBS))


def test_frequent_gains_cost_few_plans(pool):
    pool.add(range(JOBS))
    assert [pool.count_failed_plans(freed) for freed in (1, 1, 10)] == [MOST_WOKEN, FEW_WOKEN, FEW_WOKEN]
    assert pool.placed() == list(range(JOBS - 12, JOBS))


@pytest.mark.parametrize("too_large", [FEW_WOKEN + 1, MOST_WOKEN + 11])
def test_priority_holds_behind_jobs_that_fit_nowhere(pool, too_large):
    """The job that has waited longest is the least important one."""
    pool.add([0])
    pool.add(range(1, 100))
    pool.add(range(500, 500 + too_large), vcpu=ROOM + 1)
    for _ in range(3):
        pool.free(1)
    assert pool.placed() == [97, 98, 99]


def test_a_job_that_a_narrow_round_skips_waits_for_a_second_at_most(pool, monkeypatch):
    monkeypatch.setattr(waiting_line, "demand_of", lambda _job: "alike")
    pool.add(range(JOBS))
    pool.add(range(900, 900 + FEW_WOKEN), vcpu=ROOM + 1)
    pool.free(1)
    pool.free(1)
    pool.wait(0.7 * WIDE_SECONDS)
    assert pool.placed() == [JOBS - 1]
    pool.wait(0.2 * WIDE_SECONDS)
    assert pool.placed() == [JOBS - 2, JOBS - 1]


def test_small_jobs_are_found_behind_many_that_fit_nowhere(pool):
    pool.add(range(500, 500 + JOBS), vcpu=ROOM + 1)
    pool.add(range(30))
    assert pool.count_failed_plans(20) <= MOST_WOKEN + FEW_WOKEN + 1
    assert pool.placed() == list(range(10, 30))


def test_a_round_gives_up_on_a_line_of_different_jobs(pool, monkeypatch):
    monkeypatch.setattr(waiting_line, "demand_of", lambda job: job.uid)
    pool.add(range(MOST_FAILED + 20))
    assert pool.count_failed_plans(1, steps=80) == MOST_FAILED + FEW_WOKEN
    assert pool.count_failed_plans(1) == FEW_FAILED + FEW_WOKEN


def test_in_a_short_line_jobs_that_fit_nowhere_delay_nobody(pool):
    pool.add(range(2))
    pool.add(range(2, MOST_WOKEN), vcpu=ROOM + 1)
    pool.free(1)
    pool.free(1)
    assert pool.placed() == [0, 1]


def test_a_round_ends(pool):
    pool.add(range(JOBS))
    pool.free(1)
    pool.free(1)
    for _ in range(3):
        pool.wait(WIDE_SECONDS)
    passes = pool.passes.ran
    pool.wait(10 * WIDE_SECONDS)
    assert pool.passes.ran == passes


@pytest.mark.parametrize(("jobs", "seconds"), [(5, 30), (10, 30), (25, 75)])
def test_jobs_of_a_long_line_retry_less_often(pool, monkeypatch, jobs, seconds):
    monkeypatch.setattr(placement, "LONG_LINE", 10)
    pool.add(range(jobs))
    with pool.store.read() as tx:
        assert {round(row.available_at - tx.now) for row in queue.list_all(tx) if row.kind == "job"} == {seconds}
