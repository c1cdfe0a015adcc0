"""With more jobs than capacity, freed capacity is filled immediately, in strict order and with few reconciles."""

from __future__ import annotations

import random
from contextlib import closing
from functools import partial

import pytest

from benchmarks.one_thread import SingleThreadedServer
from rmctl.controllers.kinds.job.core import decision
from rmctl.controllers.scheduling import backlog
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.notifications import ResourceWritten
from rmctl.store.pauses import PAUSED
from tests.support.builders import a_bundle, a_job_entry

SLOTS = 40
OTHER = Ref("job", "other.primary.j", "default")


class FullPool(SingleThreadedServer):
    """One node with SLOTS vCPUs, fully allocated until the test releases claims."""

    def __init__(self, directory):
        super().__init__(directory, nodes=1, vcpu=SLOTS, max_reconciles_per_tx=256)
        self.claims = [f"claim-{number}" for number in range(SLOTS)]
        allocations = [Allocation(name, name, OTHER, name, "default", "node-0", 1000) for name in self.claims]
        self.store.write(lambda tx: [ledger.reserve(tx, allocation) for allocation in allocations])
        self.started, self.misses = [], 0
        self.store.subscribe(self._record)

    def _record(self, notes):
        for notification in notes:
            if (
                isinstance(notification, ResourceWritten)
                and notification.resource.ref.kind == "job"
                and notification.before is not None
            ):
                before, after = notification.before.status, notification.resource.status
                self.misses += after.plans > before.plans
                if after.node and not before.node:
                    self.started.append(notification.resource.spec.bundle)

    def add(self, name, priority=0, **requirements):
        self.store.write(partial(submit, name=name, priority=priority, **requirements))
        self.wait(0.02)

    def release(self, tx, slots=1):
        for name in self.claims[:slots]:
            ledger.release(tx, name)
        del self.claims[:slots]

    def free(self, slots=1):
        """Releases `slots` claims, and returns the number of failed placement attempts that follow."""
        before = self.misses
        self.store.write(partial(self.release, slots=slots))
        self.settle()
        return self.misses - before

    def settle(self):
        for _ in range(5):
            self.wait(0.02)


def submit(tx, name, priority=0, **requirements):
    entry = a_job_entry("j", requirements={"requiredCapacity": 1, **requirements})
    resources.create(tx, Ref("bundle", name, "default"), a_bundle(entry, pool="default", priority=priority))


@pytest.fixture
def pool(tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_REFRESHED", 0)
    with closing(FullPool(tmp_path)) as full_pool:
        yield full_pool


@pytest.mark.slow
def test_a_large_backlog_starts_in_strict_order_at_a_bounded_cost(pool):
    draw = random.Random(1)
    shapes = [
        {},
        {"requiredMemoryMiB": 64},
        {"requiredCapacity": SLOTS + 1},
        {"requiredCapabilities": ["absent"]},
        {"devices": [{"class": "fpga", "count": 1}]},
    ]
    jobs = {f"b{number}": (draw.randrange(8), draw.randrange(len(shapes))) for number in range(200)}
    for name, (priority, shape) in jobs.items():
        pool.add(name, priority, **shapes[shape])
    misses = [pool.free(slots) for slots in (1, 1, 3, 1, 20, 1, 5)]
    fitting = [name for name, (_, shape) in jobs.items() if shape < 2]
    assert pool.started == sorted(fitting, key=lambda name: -jobs[name][0])[:32]
    assert max(misses) <= 1  # only the placer can rule out the shape with the device


def test_a_job_is_found_behind_any_number_of_shapes_that_do_not_fit(pool):
    pool.add("oldest")
    pool.add("small", 1)
    for number in range(30):
        pool.add(f"large-{number}", 2, requiredCapacity=2 + number)
    assert (pool.free(), pool.started) == (0, ["small"])


def test_a_new_job_does_not_overtake_a_pending_job_of_higher_priority(pool):
    for name, priority in (("low", 1), ("high", 9), ("higher", 10)):
        pool.add(name, priority)
    pool.store.write(lambda tx: (submit(tx, "new", 5), submit(tx, "last", 0), pool.release(tx, 3)))
    pool.settle()
    assert pool.started == ["higher", "high", "new"]


def test_a_retry_does_not_overtake_a_pending_job_of_higher_priority(pool, monkeypatch):
    monkeypatch.setattr(decision, "RETRY_SECONDS", 3.0)
    pool.add("low", 1)
    pool.wait(2)
    pool.add("high", 9)
    pool.clock.time += 2
    pool.free()
    assert pool.started == ["high"]


def test_capacity_that_a_retry_discovers_goes_to_the_highest_priority(pool, monkeypatch):
    monkeypatch.setattr(decision, "RETRY_SECONDS", 3.0)
    pool.add("low", 1)
    pool.wait(2)
    pool.add("middle", 5, requiredMemoryMiB=64)
    pool.add("high", 9)
    with monkeypatch.context() as unannounced:
        unannounced.setattr(backlog.Backlog, "unblock", lambda *_: None)
        pool.free(2)
    pool.wait(2)
    pool.settle()
    assert pool.started == ["high", "middle"]


def test_an_offer_that_is_outranked_is_repeated(pool, monkeypatch):
    pool.add("low", 1)
    pool.add("high", 9)
    jobs = pool.fleet.backlog("default")
    high, low = jobs

    def offer_to_low_and_then_defer_high(tx):
        jobs.defer(low.uid)
        jobs.offer(tx)
        jobs.defer(high.uid)
        pool.release(tx, 2)

    monkeypatch.setattr(backlog.Backlog, "unblock", lambda *_: None)
    pool.store.write(offer_to_low_and_then_defer_high)
    pool.settle()
    assert pool.started == ["high", "low"]


def test_a_job_that_had_to_yield_keeps_its_place_among_jobs_of_the_same_age(pool, monkeypatch):
    pool.store.write(lambda tx: [submit(tx, name) for name in ("first", "second")])
    pool.settle()
    jobs = pool.fleet.backlog("default")
    first, second = jobs
    assert jobs.order(first, 0) == jobs.order(second, 0)

    def offer_to_the_second_and_then_defer_the_first(tx):
        jobs.defer(second.uid)
        jobs.offer(tx)
        jobs.defer(first.uid)
        pool.release(tx)

    monkeypatch.setattr(backlog.Backlog, "unblock", lambda *_: None)
    pool.store.write(offer_to_the_second_and_then_defer_the_first)
    pool.settle()
    assert pool.started == ["first"]


def test_an_outranked_job_does_not_report_its_new_spec_as_observed(pool, monkeypatch):
    pool.add("low", 1)
    ref = Ref("job", "low.primary.j", "default")
    monkeypatch.setattr(backlog.Backlog, "is_outranked", lambda *_: True)
    monkeypatch.setattr(backlog.Backlog, "offer", lambda *_: None)

    def change_spec_and_free_capacity(tx):
        job = resources.get(tx, ref)
        resources.replace(tx, job, document={**job.document, "command": ["other"]})
        pool.release(tx)

    pool.store.write(change_spec_and_free_capacity)
    pool.settle()
    with pool.store.read() as tx:
        job = resources.get(tx, ref)
    assert (job.generation, job.status.observed_generation, pool.started) == (2, 1, [])


def test_a_paused_job_does_not_block_its_shape(pool):
    pool.add("low", 1)
    pool.add("high", 9)
    job = Ref("job", "high.primary.j", "default")
    pool.store.write(lambda tx: resources.replace(tx, resources.get(tx, job), annotations={PAUSED: "test"}))
    pool.free()
    assert pool.started == ["low"]


def test_a_job_blocked_by_anti_affinity_does_not_block_others(pool):
    pool.add("low", 1)
    entries = (
        a_job_entry("a", requirements={"requiredCapacity": 1}),
        a_job_entry("b", requirements={"requiredCapacity": 1}, separateFrom=["a"]),
    )
    spec = a_bundle(*entries, pool="default", priority=9)
    pool.store.write(lambda tx: resources.create(tx, Ref("bundle", "apart", "default"), spec))
    pool.settle()
    pool.free(2)
    assert pool.started == ["apart", "low"]


def test_a_backup_that_has_waited_longer_lets_its_primary_go_first(pool, monkeypatch):
    entry = a_job_entry("j", requirements={"requiredCapacity": 1})
    spec = a_bundle(entry, pool="default", resiliencePolicy={"sameNode": "forbid"})
    pool.store.write(lambda tx: resources.create(tx, Ref("bundle", "pair", "default"), spec))
    pool.settle()
    primary, backup = (Ref("job", f"pair.{role}.j", "default") for role in ("primary", "backup"))

    def requeue_primary(tx):
        job = resources.get(tx, primary)
        resources.replace_status(tx, job, job.status.model_copy(update={"waiting_since": tx.now}))

    pool.store.write(requeue_primary)
    with monkeypatch.context() as unannounced:
        unannounced.setattr(backlog.Backlog, "unblock", lambda *_: None)
        pool.free()
    pool.store.write(partial(queue.enqueue, ref=backup))
    pool.settle()
    assert [job.ref for job in pool.fleet.backlog("default")] == [backup]


def test_a_short_backlog_is_replanned_in_full(pool, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_REFRESHED", 3)
    for number in range(4):
        pool.add(f"b{number}")
    assert (pool.free(), pool.started) == (3, ["b0"])


def test_offers_stop_when_no_job_fits(pool):
    for number in range(3):
        pool.add(f"b{number}", devices=[{"class": "fpga", "count": 1}])
    assert pool.free() == 1
    pool.wait(1)
    reconciles = pool.passes.reconcile_count
    pool.wait(10)
    assert pool.passes.reconcile_count == reconciles


@pytest.mark.parametrize(("jobs", "seconds"), [(5, 30), (10, 30), (25, 75)])
def test_jobs_in_a_long_backlog_retry_less_often(pool, monkeypatch, jobs, seconds):
    monkeypatch.setattr("rmctl.controllers.kinds.job.core.decision.LARGE_BACKLOG", 10)
    pool.store.write(lambda tx: [submit(tx, f"b{number}") for number in range(jobs)])
    pool.wait(2)
    with pool.store.read() as tx:
        assert {round(row.available_at - tx.now) for row in queue.list_all(tx) if row.kind == "job"} == {seconds}
