"""Finished migrations, drains and interruptions are deleted after a day, or sooner if a job has many."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from rmctl.controllers.fleet.retention import CHORES
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.housekeeping import DAY_SECONDS, Housekeeping, Retention
from rmctl.resources.conditions import condition, merge
from rmctl.resources.kinds.migration import PhaseTimes
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.tables import resources as table
from rmctl.store.store import Store
from tests.support.builders import a_bundle
from tests.support.fake_environment import FakeClock


class Harness:
    def __init__(self, directory: Path) -> None:
        self.clock = FakeClock()
        self.store = Store.open(directory, self.clock, WATCHES)
        self.housekeeping = Housekeeping(self.store, self.clock, Retention(), CHORES)

    def add(self, kind: str, name: str, spec: dict[str, object], **status: object) -> Ref:
        """Creates a resource whose Ready condition has just transitioned."""
        ref = Ref(kind, name, "default" if kind in ("migration", "bundle") else "")

        def write(tx) -> None:
            resource = resources.create(tx, ref, spec)
            conditions = merge((), (condition("Ready", True, "Done"),), generation=1, now=tx.now)
            resources.replace_status(
                tx, resource, resource.status.model_copy(update={"conditions": conditions, **status})
            )

        self.store.write(write)
        return ref

    def migration(self, name: str, job: str = "a/primary/b", outcome: str | None = "done") -> Ref:
        phase = PhaseTimes(name=outcome or "pending", started_at=self.clock.time)
        return self.add("migration", name, {"job": job}, phases=(phase,), outcome=outcome)

    def remaining(self) -> list[str]:
        """Runs housekeeping, and returns the names of the remaining resources."""
        self.housekeeping.run_chores()
        with self.store.read() as tx:
            tx.corrupt_rows = {}
            return [
                resource.name
                for kind in ("migration", "drain", "interruption")
                for resource in resources.list_all(tx, kind)
            ]


@pytest.fixture
def harness(tmp_path: Path):
    harness = Harness(tmp_path)
    yield harness
    harness.store.close()


def test_a_job_retains_its_active_and_five_newest_finished_migrations(harness: Harness) -> None:
    harness.migration("running", outcome=None)
    for number in range(7):
        harness.clock.time += 1.0
        harness.migration(f"m{number}", outcome="aborted" if number % 2 else "done")
    harness.migration("other-job", job="a/backup/b")
    assert harness.remaining() == ["m2", "m3", "m4", "m5", "m6", "other-job", "running"]


def test_finished_resources_are_deleted_after_a_day(harness: Harness) -> None:
    harness.migration("old")
    harness.migration("running", outcome=None)
    harness.add("drain", "node-a", {"node": "node-a", "cancel": {"reason": "x"}}, cancelled=True)
    harness.add("drain", "node-b", {"node": "node-b"}, phase="waiting")
    harness.add("interruption", "node-c", {"node": "node-c"}, outcome="lapsed")
    harness.add("interruption", "node-d", {"node": "node-d"})
    harness.clock.time += DAY_SECONDS - 1
    harness.migration("new", job="x/primary/y")
    assert harness.remaining() == ["new", "old", "running", "node-a", "node-b", "node-c", "node-d"]
    harness.store.write(partial(ledger.unblock, node="node-a", reason=DRAINING, cause="drain/node-a"))
    harness.clock.time += 2
    assert harness.remaining() == ["new", "running", "node-b", "node-d"]


def test_a_drain_is_retained_while_its_node_is_cordoned(harness: Harness) -> None:
    """The drain cordons its node, and records the reason until the node is uncordoned."""
    drain = harness.add("drain", "node-a", {"node": "node-a"}, phase="done")
    harness.clock.time += 2 * DAY_SECONDS
    assert harness.remaining() == ["node-a"]
    harness.store.write(partial(ledger.unblock, node="node-a", reason=DRAINING, cause=str(drain)))
    assert harness.remaining() == []


def test_a_corrupt_row_does_not_block_the_deletion_of_others(harness: Harness) -> None:
    for name in ("corrupt", "sound"):
        harness.migration(name)
    harness.store.write(lambda tx: tx.write(table.update().where(table.c.name == "corrupt").values(status="{")))
    harness.clock.time += 2 * DAY_SECONDS
    harness.remaining()
    with harness.store.read() as tx:
        assert resources.find(tx, Ref("migration", "sound", "default")) is None


def test_a_bundle_is_deleted_when_its_ttl_expires(harness: Harness) -> None:
    with_ttl = harness.add("bundle", "run", a_bundle(deleteAfterSeconds=60), delete_at=harness.clock.time + 60)
    without_ttl = harness.add("bundle", "web", a_bundle())
    for elapsed, remaining in ((59.0, [with_ttl, without_ttl]), (1.0, [without_ttl])):
        harness.clock.time += elapsed
        harness.housekeeping.run_chores()
        with harness.store.read() as tx:
            assert [bundle.ref for bundle in resources.list_all(tx, "bundle")] == remaining
