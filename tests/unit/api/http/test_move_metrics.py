"""Finished migrations are counted once, with their strategy, outcome and duration."""

from __future__ import annotations

from pathlib import Path

from prometheus_client import CollectorRegistry, generate_latest

from rmctl.api.http.metrics.move_metrics import MoveMetrics
from rmctl.controllers.registry import WATCHES
from rmctl.resources.kinds.migration import PhaseTimes
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.store import events, resources
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock
from tests.support.indexed import gauge


def finish_migration(store: Store, name: str, outcome: str, seconds: float) -> None:
    """Create and finish a migration, and then make an unrelated write to it."""
    ref = Ref("migration", name, "default")

    def finish(tx) -> None:
        migration = resources.create(tx, ref, {"job": "a/primary/b"})
        type_ = "MigrationCompleted" if outcome == "done" else "MigrationAborted"
        events.add(tx, ref, migration.uid, Event(type_, "x"))
        phases = (PhaseTimes(name="pending", started_at=0.0), PhaseTimes(name=outcome, started_at=seconds))
        ended = {"strategy": "overlap", "outcome": outcome, "phases": phases}
        resources.replace_status(tx, migration, migration.status.model_copy(update=ended))

    def write_again(tx) -> None:
        migration = resources.get(tx, ref)
        resources.replace(tx, migration, document=migration.document, labels={"a": "b"})

    store.write(finish)
    store.write(write_again)


def test_each_finished_migration_is_counted_once(tmp_path: Path) -> None:
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    registry = CollectorRegistry()
    MoveMetrics(store, registry)
    finish_migration(store, "one", "done", 1.5)
    finish_migration(store, "two", "done", 40.0)
    finish_migration(store, "three", "aborted", 9.0)
    lines = generate_latest(registry).decode().splitlines()
    assert {line for line in lines if line.startswith("rm_moves_total") and not line.endswith(" 0.0")} == {
        'rm_moves_total{outcome="done",strategy="overlap"} 2.0',
        'rm_moves_total{outcome="aborted",strategy="overlap"} 1.0',
    }
    assert 'rm_move_seconds_sum{strategy="overlap"} 41.5' in lines
    assert 'rm_move_seconds_bucket{le="2.0",strategy="overlap"} 1.0' in lines
    store.close()


def test_unfinished_migrations_and_drains_are_counted(tmp_path: Path) -> None:
    store = Store.open(tmp_path, FakeClock(), WATCHES)

    def write(tx) -> None:
        for name, spec, status in (
            ("new", {}, {}),
            ("waits", {}, {"phase": "waiting"}),
            ("ended", {}, {"phase": "partial"}),
            ("cancelled", {}, {"cancelled": True}),
        ):
            drain = resources.create(tx, Ref("drain", name), {"node": name, **spec})
            resources.replace_status(tx, drain, drain.status.model_copy(update=status))
        resources.create(tx, Ref("migration", "open", "default"), {"job": "a/primary/b"})

    store.write(write)
    finish_migration(store, "over", "lost", 1.0)
    assert [gauge(store, name) for name in ("rm_moves_open", "rm_drains_open")] == [{(): 1}, {(): 2}]
    store.close()
