"""Migrations, drains and interruptions that are over go after a day, and earlier if a job has many of them."""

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
from tests.support.fake_environment import Clocked


class Kept:
    def __init__(self, folder: Path) -> None:
        self.clock = Clocked()
        self.store = Store.open(folder, self.clock, WATCHES)
        self.upkeep = Housekeeping(self.store, self.clock, Retention(), CHORES)

    def add(self, kind: str, name: str, spec: dict[str, object], **status: object) -> Ref:
        """A resource whose state began now."""
        ref = Ref(kind, name, "default" if kind in ("migration", "bundle") else "")

        def write(tx) -> None:
            made = resources.create(tx, ref, spec)
            found = merge((), (condition("Ready", True, "Done"),), generation=1, now=tx.now)
            resources.replace_status(tx, made, made.status.model_copy(update={"conditions": found, **status}))

        self.store.write(write)
        return ref

    def migration(self, name: str, job: str = "a/primary/b", outcome: str | None = "done") -> Ref:
        phase = PhaseTimes(name=outcome or "pending", started_at=self.clock.time)
        return self.add("migration", name, {"job": job}, phases=(phase,), outcome=outcome)

    def left(self) -> list[str]:
        """The names of all that is left after housekeeping."""
        self.upkeep.run_chores()
        with self.store.read() as tx:
            tx.corrupt_rows = {}
            return [one.name for kind in ("migration", "drain", "interruption") for one in resources.list_all(tx, kind)]


@pytest.fixture
def kept(tmp_path: Path):
    found = Kept(tmp_path)
    yield found
    found.store.close()


def test_a_job_keeps_its_five_newest_migrations_and_those_that_are_not_over(kept: Kept) -> None:
    kept.migration("under-way", outcome=None)
    for number in range(7):
        kept.clock.time += 1.0
        kept.migration(f"m{number}", outcome="aborted" if number % 2 else "done")
    kept.migration("other-job", job="a/backup/b")
    assert kept.left() == ["m2", "m3", "m4", "m5", "m6", "other-job", "under-way"]


def test_after_a_day_all_that_is_over_goes(kept: Kept) -> None:
    kept.migration("old")
    kept.migration("under-way", outcome=None)
    kept.add("drain", "node-a", {"node": "node-a", "cancel": {"reason": "x"}}, cancelled=True)
    kept.add("drain", "node-b", {"node": "node-b"}, phase="waiting")
    kept.add("interruption", "node-c", {"node": "node-c"}, outcome="lapsed")
    kept.add("interruption", "node-d", {"node": "node-d"})
    kept.clock.time += DAY_SECONDS - 1
    kept.migration("new", job="x/primary/y")
    assert kept.left() == ["new", "old", "under-way", "node-a", "node-b", "node-c", "node-d"]
    kept.store.write(partial(ledger.unblock, node="node-a", reason=DRAINING, cause="drain/node-a"))
    kept.clock.time += 2
    assert kept.left() == ["new", "under-way", "node-b", "node-d"]


def test_a_drain_stays_while_it_keeps_its_node_closed(kept: Kept) -> None:
    """The row of the drain closes its node, and says why until the node is open again."""
    drain = kept.add("drain", "node-a", {"node": "node-a"}, phase="done")
    kept.clock.time += 2 * DAY_SECONDS
    assert kept.left() == ["node-a"]
    kept.store.write(partial(ledger.unblock, node="node-a", reason=DRAINING, cause=str(drain)))
    assert kept.left() == []


def test_a_corrupt_row_keeps_no_other_from_going(kept: Kept) -> None:
    for name in ("corrupt", "sound"):
        kept.migration(name)
    kept.store.write(lambda tx: tx.write(table.update().where(table.c.name == "corrupt").values(status="{")))
    kept.clock.time += 2 * DAY_SECONDS
    kept.left()
    with kept.store.read() as tx:
        assert resources.find(tx, Ref("migration", "sound", "default")) is None


def test_a_bundle_goes_when_its_time_has_come(kept: Kept) -> None:
    with_time = kept.add("bundle", "run", a_bundle(deleteAfterSeconds=60), delete_at=kept.clock.time + 60)
    without = kept.add("bundle", "web", a_bundle())
    for passed, left in ((59.0, [with_time, without]), (1.0, [without])):
        kept.clock.time += passed
        kept.upkeep.run_chores()
        with kept.store.read() as tx:
            assert [one.ref for one in resources.list_all(tx, "bundle")] == left
