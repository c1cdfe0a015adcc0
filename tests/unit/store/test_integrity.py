"""The integrity check detects corrupt rows, dangling references and change log mismatches."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy import delete, text, update

from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.tables import changes
from rmctl.store.db.tables import resources as rows
from rmctl.store.maintenance import integrity
from rmctl.store.store import Store
from tests.support.builders import a_pool
from tests.support.stores import only_sqlite


@pytest.fixture
def whole(store: Store) -> Store:
    store.write(lambda tx: resources.create(tx, Ref("pool", "p"), a_pool()))
    return store


def findings(store: Store) -> list[tuple[str, str, str]]:
    with store.read() as tx:
        return [tuple(finding) for finding in integrity.verify(tx)]  # type: ignore[misc]


def test_an_intact_store_has_no_findings(whole: Store) -> None:
    assert findings(whole) == []
    with whole.read() as tx:
        assert integrity.counts(tx)["resources"] == 1


@pytest.mark.req("B114")
def test_a_corrupt_row_is_detected(whole: Store) -> None:
    whole.write(lambda tx: tx.write(update(rows).values(spec='{"tiers":[]}')))
    assert findings(whole) == [("row", "pool/p", "does not match its checksum")]


def test_a_row_that_differs_from_its_newest_change_is_detected(whole: Store) -> None:
    whole.write(lambda tx: tx.write(update(rows).values(resource_version=99)))
    assert findings(whole) == [("log", "pool/p", "has version 99, but its latest change has revision 1")]


def test_a_compacted_log_has_no_findings(whole: Store) -> None:
    whole.write(lambda tx: tx.write(delete(changes)))
    assert findings(whole) == []


@only_sqlite
def test_a_dangling_reference_is_detected(whole: Store) -> None:
    def orphan(tx: Any) -> None:
        tx.write(text("PRAGMA defer_foreign_keys=ON"))
        tx.write(text("INSERT INTO labels (uid, key, value, kind) VALUES ('u', 'k', 'v', 'pool')"))
        raise Rollback([tuple(finding) for finding in integrity.verify(tx)])

    with pytest.raises(Rollback) as caught:
        whole.write(orphan)
    assert caught.value.args[0] == [("reference", "labels", "row 1 refers to a missing row in resources")]


class Rollback(Exception):
    """Aborts a write so that it is rolled back."""
