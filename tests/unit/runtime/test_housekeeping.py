"""Housekeeping deletes old, finished records and retains those that may still be needed."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
import structlog

from rmctl.controllers.fleet.retention import CHORES, CRON_RUN_RETENTION_SECONDS
from rmctl.controllers.manager import Manager
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.housekeeping import DAY_SECONDS, DELETE_BATCH_SIZE, Housekeeping, Retention
from rmctl.resources.labels import SCHEDULE_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Applied, Deferred, Effect
from rmctl.resources.records.event import LIFECYCLE_EVENTS, Event
from rmctl.resources.records.workflow_run import RunRequest
from rmctl.store import changes, effects, events, queue, resources, workflow_runs
from rmctl.store.auth import node_credentials
from rmctl.store.maintenance import removal, retention
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.job_stage import a_job_spec
from tests.support.queue_keys import claim_ready

PAST_RETENTION_SECONDS = 31 * DAY_SECONDS
OTHER = Ref("pool", "other")


class Harness(NamedTuple):
    clock: FakeClock
    store: Store
    housekeeping: Housekeeping

    def finish_effect(self, ref: Ref, key: str, kind: str = "StartJob") -> None:
        """Records an effect and completes it at the current time."""

        def write(tx) -> None:
            effects.record(tx, resources.get(tx, ref), Effect(kind, key, "agents", {}))

        self.store.write(write)
        take = partial(effects.claim, provider="agents", limit=9, token=self.clock.token)
        for claim in self.store.write(take):
            self.store.write(partial(effects.record_result, claim=claim, result=Applied("i")))

    def add_event(self, ref: Ref, type_: str, message: str) -> None:
        self.store.write(lambda tx: events.add(tx, ref, resources.get(tx, ref).uid, Event(type_, message)))


@pytest.fixture
def harness(tmp_path: Path):
    clock = FakeClock()
    store = Store.open(tmp_path, clock, WATCHES)
    for ref in (POOL, OTHER):
        store.write(partial(resources.create, ref=ref, document=a_pool()))
    yield Harness(clock, store, Housekeeping(store, clock, Retention(revisions=3), CHORES))
    store.close()


def effect_keys(harness: Harness) -> list[str]:
    with harness.store.read() as tx:
        return sorted(record.key for record in effects.list_all(tx))


def messages(harness: Harness) -> list[str]:
    with harness.store.read() as tx:
        return sorted(record.message for record in events.list_for(tx, limit=100, without=LIFECYCLE_EVENTS))


def test_old_finished_effects_are_deleted_except_the_newest_of_a_live_owner(harness: Harness) -> None:
    for number in range(retention.RETAINED_EFFECTS + 3):
        harness.clock.time += 1.0
        harness.finish_effect(POOL, f"start/1/{number:02}")
    harness.finish_effect(OTHER, "gone/1/1")
    harness.store.write(lambda tx: effects.record(tx, resources.get(tx, OTHER), Effect("StopJob", "open/1/1", "x", {})))
    harness.clock.time += PAST_RETENTION_SECONDS
    harness.finish_effect(POOL, "new/1/1")
    harness.store.write(lambda tx: resources.drop_finalizers(tx, resources.get(tx, OTHER)))
    harness.housekeeping.sweep()
    newest = [f"start/1/{number:02}" for number in range(4, retention.RETAINED_EFFECTS + 3)]
    assert effect_keys(harness) == ["gone/1/1", "new/1/1", "open/1/1", *newest]


def test_effects_are_retained_per_kind(harness: Harness) -> None:
    """A node pulls images often, but its instance is launched only once."""
    harness.finish_effect(POOL, "run/1", "RunMachine")
    pulls = [f"pull/{number:02}" for number in range(retention.RETAINED_EFFECTS + 1)]
    for key in pulls:
        harness.clock.time += 1.0
        harness.finish_effect(POOL, key, "PullImage")
    harness.clock.time += PAST_RETENTION_SECONDS
    harness.housekeeping.sweep()
    assert effect_keys(harness) == [*pulls[1:], "run/1"]


def test_effects_outlive_their_owner_for_the_retention_period(harness: Harness) -> None:
    harness.finish_effect(OTHER, "start/1/1")
    harness.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, OTHER)))
    harness.clock.time += PAST_RETENTION_SECONDS - 2 * DAY_SECONDS
    harness.housekeeping.sweep()
    assert effect_keys(harness) == ["start/1/1"]
    harness.clock.time += 2 * DAY_SECONDS
    harness.housekeeping.sweep()
    assert effect_keys(harness) == []


def test_old_events_are_deleted_if_superseded_or_orphaned(harness: Harness) -> None:
    harness.add_event(POOL, "PlacementDecision", "first")
    harness.add_event(POOL, "JobUpdated", "only event of its type")
    harness.add_event(OTHER, "JobUpdated", "for a deleted resource")
    harness.clock.time += PAST_RETENTION_SECONDS
    harness.add_event(POOL, "PlacementDecision", "second")
    harness.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, OTHER)))
    harness.housekeeping.sweep()
    assert messages(harness) == ["only event of its type", "second"]


@pytest.mark.req("T13")
def test_an_orphan_is_deleted_through_the_normal_path(harness: Harness) -> None:
    """An orphan is deleted immediately unless it has finalizers. A resource with a live owner is untouched."""
    free, bound, owned = (Ref("template", name, "default") for name in ("free", "bound", "owned"))

    def write(tx) -> None:
        resources.create(tx, free, {}, owner="nobody")
        resources.create(tx, bound, {}, owner="nobody", finalizers=("test/cleanup",))
        resources.create(tx, owned, {}, owner=resources.get(tx, POOL).uid)

    harness.store.write(write)
    for _ in range(2):
        harness.housekeeping.sweep()
    with harness.store.read() as tx:
        deleting = [
            resource and resource.deleting for resource in (resources.find(tx, ref) for ref in (free, bound, owned))
        ]
        event_types = [event.type for event in events.list_for(tx, bound)]
    assert deleting == [None, True, False]
    assert event_types == ["DeletionRequested", "Orphaned", "ResourceCreated"]


def test_long_expired_tokens_are_deleted(harness: Harness) -> None:
    harness.store.write(partial(node_credentials.issue_join, raw="old", node="n", ttl=60.0))
    harness.clock.time += PAST_RETENTION_SECONDS
    harness.store.write(partial(node_credentials.issue_join, raw="new", node="n", ttl=60.0))
    harness.housekeeping.sweep()
    with harness.store.read() as tx:
        assert [node_credentials.join_token(tx, raw) is not None for raw in ("old", "new")] == [False, True]
        assert tx.connection.exec_driver_sql("SELECT count(*) FROM credentials").scalar_one() == 1


@pytest.mark.slow
def test_compaction_retains_the_newest_revisions_and_the_counter(harness: Harness) -> None:
    for number in range(2000):
        harness.add_event(POOL, "JobUpdated", f"{number % 2}")
    with harness.store.read() as tx:
        head = changes.head(tx)
    assert harness.housekeeping.compact() == head - 3
    with harness.store.read() as tx:
        assert (changes.oldest(tx), changes.head(tx)) == (head - 2, head)


def test_a_sweep_runs_daily_across_restarts_and_clock_jumps(harness: Harness) -> None:
    swept = []
    for elapsed in (0.0, 60.0, DAY_SECONDS - 61.0, 1.0, 60.0, -3600.0):
        harness.clock.time += elapsed
        Housekeeping(harness.store, harness.clock, Retention(), CHORES).run_due()
        with harness.store.read() as tx:
            swept.append(retention.swept_at(tx) == harness.clock.time)
    assert swept == [True, False, False, True, False, True]


def test_housekeeping_runs_as_a_background_task_and_stops(harness: Harness) -> None:
    housekeeping = Housekeeping(harness.store, harness.clock, Retention(revisions=1, interval_seconds=0.01), CHORES)
    housekeeping.start()
    poll = harness.clock.signal()
    while True:
        with harness.store.read() as tx:
            if changes.head(tx) == changes.oldest(tx) and retention.swept_at(tx) is not None:
                break
        poll.wait(0.01)
    housekeeping.stop()


def requeue_all(tx) -> None:
    for claim in claim_ready(tx):
        queue.requeue(tx, claim, 30.0)


def test_a_backward_clock_jump_does_not_delay_work(harness: Harness) -> None:
    """Requeues and effect retries that were scheduled before the jump are due within a minute."""
    take_effect = partial(effects.claim, provider="agents", limit=9, token=harness.clock.token)
    harness.store.write(requeue_all)
    start = Effect("StartJob", "start/1/1", "agents", {})
    harness.store.write(lambda tx: effects.record(tx, resources.get(tx, POOL), start))
    for effect_claim in harness.store.write(take_effect):
        harness.store.write(partial(effects.record_result, claim=effect_claim, result=Deferred("throttled", 5.0)))
    harness.clock.time -= 900.0
    harness.housekeeping.run_due()
    assert [claim.ref for claim in harness.store.write(claim_ready)] == [POOL, OTHER]
    assert [claim.record.key for claim in harness.store.write(take_effect)] == ["start/1/1"]


def test_a_claim_expires_even_if_the_crashed_server_clock_was_ahead(harness: Harness) -> None:
    """The next server, whose clock is correct, does not wait for the old server's delays or leases."""

    def take(tx) -> list[queue.QueueClaim]:
        return list(queue.claim(tx, queue.MAIN, 9, lambda _errors: 1.0, lease=queue.Lease(harness.clock.token)))

    harness.store.write(take)
    harness.clock.time -= 900.0
    manager = Manager(harness.store, harness.clock, {}, [])
    manager.start()
    manager.stop()
    with harness.store.read() as tx:
        assert [row for row in queue.list_all(tx) if row.available_at > harness.clock.time + 60.0] == []


def test_a_steady_clock_does_not_reschedule_work(harness: Harness) -> None:
    harness.store.write(requeue_all)
    harness.clock.time += 29.0
    harness.housekeeping.run_due()
    with harness.store.read() as tx:
        assert [row.available_at for row in queue.list_all(tx)] == [1030.0, 1030.0]


@pytest.mark.usefixtures("debug_logging")
def test_a_sweep_is_logged_at_debug_level(harness: Harness) -> None:
    with structlog.testing.capture_logs() as lines:
        harness.housekeeping.sweep()
    assert [(line["event"], line["log_level"]) for line in lines] == [("swept", "debug")]


def test_a_cron_job_retains_only_its_newest_effects_and_those_of_the_last_hour(harness: Harness) -> None:
    """At one run per minute, it would otherwise accumulate 40,000 effects per month."""
    job = Ref("job", "ch.primary.dump", "default")
    document = a_job_spec(jobName="dump", schedule={"cron": "* * * * *"})
    harness.store.write(lambda tx: resources.create(tx, job, document, labels={SCHEDULE_LABEL: "true"}))
    for number in range(retention.RETAINED_EFFECTS + 5):
        harness.clock.time += 60.0
        harness.finish_effect(job, f"start/1/{number:02}")
        harness.finish_effect(POOL, f"start/1/{number:02}")
    harness.clock.time += CRON_RUN_RETENTION_SECONDS
    harness.housekeeping.run_chores()
    newest = [f"start/1/{number:02}" for number in range(retention.RETAINED_EFFECTS + 5)]
    assert effect_keys(harness) == sorted([*newest, *newest[5:]])


@pytest.mark.slow
def test_one_sweep_deletes_all_runs_of_a_deleted_owner_and_none_of_an_existing_owner(harness):
    def write(tx) -> None:
        for ref, count in ((POOL, 2), (OTHER, DELETE_BATCH_SIZE + 1)):
            owner = resources.get(tx, ref)
            for number in range(count):
                workflow_runs.ensure(tx, owner, RunRequest(key=f"build:{number}", workflow="build", input={}))
            removal.cancel_runs(tx, owner)
        removal.remove(tx, resources.get(tx, OTHER))

    harness.store.write(write)
    harness.clock.time += PAST_RETENTION_SECONDS
    harness.housekeeping.sweep()
    with harness.store.read() as tx:
        runs, _ = workflow_runs.list_all(tx)
    assert [run.owner for run in runs] == [POOL, POOL]
