"""A stored custom kind is renamed with a prefix when its name collides with a new built-in kind."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import select

from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.resources.registry import BUILT_IN
from rmctl.store import effects, events, resources
from rmctl.store.db import meta, tables
from rmctl.store.errors import Refused
from rmctl.store.maintenance import integrity
from rmctl.store.maintenance.shadowing_kinds import KIND_COLUMNS, KNOWN_KINDS, rename_shadowing_kinds
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock
from tests.support.released_data import forgetting_kinds, unpack
from tests.support.stores import bypass_writer

ALERT = {"to": [{"mail": "ops@example.org"}]}


@pytest.fixture(autouse=True)
def _no_kinds_left() -> Iterator[None]:
    with forgetting_kinds():
        yield


@pytest.fixture
def old(tmp_path: Path) -> Iterator[Store]:
    """A store in which the first release created five custom resources and deleted two of them."""
    with closing(
        Store.open(unpack("custom-kinds-0005", tmp_path / "data"), FakeClock(), WATCHES, synchronous="OFF")
    ) as store:
        yield store


def names(store: Store) -> set[str]:
    with store.read() as tx:
        return {str(resource.ref) for kind in resources.stored_kinds(tx) for resource in resources.list_all(tx, kind)}


def test_resources_keep_their_labels_effects_events_and_changes(old: Store) -> None:
    old.write(rename_shadowing_kinds)
    custom = {"custom-alert/one", "custom-migration/one", "custom-spare-pool/one"}
    assert names(old) == {"pool/default", "schedule/mornings", *custom}
    with old.read() as tx:
        (alert,) = resources.labelled(tx, "custom-alert", "team", "web")
        assert (alert.document, alert.status.own, alert.finalizers) == (
            {"text": "hello"},
            {"length": 5},
            ("example/announced",),
        )
        assert [(effect.owner, effect.key) for effect in effects.list_of(tx, alert.uid)] == [(alert.ref, "alert:1")]
        assert "ResourceCreated" in {event.type for event in events.list_for(tx, alert.ref)}
        changes = tx.execute(select(tables.changes).where(tables.changes.c.name.in_(("one", "gone")))).all()
        logged = {(row.kind, json.loads(row.document)["kind"]) for row in changes if row.kind != "event"}
        assert logged == {(kind, kind) for kind in ("custom-alert", "custom-migration", "custom-spare-pool")}
        assert integrity.verify(tx) == ()


def test_built_in_resources_of_the_same_kind_name_are_not_renamed(old: Store) -> None:
    with bypass_writer(old) as tx:
        resources.create(tx, Ref("alert", "ops", "default"), ALERT)
    old.write(rename_shadowing_kinds)
    assert {name for name in names(old) if "alert" in name} == {"alert/ops", "custom-alert/one"}


@pytest.mark.parametrize(("known", "stored"), [(BUILT_IN - {"alert"}, "custom-alert/ops"), (BUILT_IN, "alert/ops")])
def test_the_recorded_kinds_decide_even_if_a_spec_fits_both(known: frozenset[str], stored: str) -> None:
    with closing(Store.in_memory(FakeClock(), WATCHES)) as store:
        with bypass_writer(store) as tx:
            meta.put(tx, KNOWN_KINDS, sorted(known))
            resources.create(tx, Ref("alert", "ops", "default"), ALERT)
        store.write(rename_shadowing_kinds)
        assert names(store) == {stored}
        with store.read() as tx:
            assert {row.kind for row in tx.execute(select(tables.queue))} == {stored.partition("/")[0]}
            assert meta.find(tx, KNOWN_KINDS) == sorted(BUILT_IN)


def test_two_custom_kinds_are_never_merged(old: Store) -> None:
    with bypass_writer(old) as tx:
        resources.create(tx, Ref("custom-migration", "other", "default"), {})
    with pytest.raises(Refused, match="cannot rename the custom kind migration, whose name is now built in"):
        old.write(rename_shadowing_kinds)
    with old.read() as tx:
        assert "custom-alert" not in resources.stored_kinds(tx)


def test_the_rename_covers_every_kind_column() -> None:
    columns = {f"{column.table.name}.{column.name}" for table in tables.metadata.tables.values() for column in table.c}
    other_meanings = {"effects.kind", "allocations.kind", "placement_log.kind"}
    renamed = {"queue.kind", "changes.kind", "subscriptions.kind", *map(str, KIND_COLUMNS)}
    assert {name for name in columns if name.endswith("kind")} - other_meanings == renamed
