"""Reading resources as of an earlier revision, from the change log or from unchanged rows."""

from __future__ import annotations

import pytest

from rmctl.resources.names import Ref
from rmctl.store import changes, history, resources
from rmctl.store.store import Store
from tests.support.builders import a_pool


def pools(store: Store, revision: int) -> dict[str, int]:
    """Returns each pool's `maxRestartsPerHour` before this revision, keyed by name."""
    with store.read() as tx:
        return {
            ref.name: document["spec"].get("maxRestartsPerHour", 0)
            for ref, document in history.resources_before(tx, revision, "pool").items()
        }


def put(store: Store, name: str, restarts: int) -> int:
    """Creates or replaces a pool, and returns the revision of the write."""
    ref = Ref("pool", name)

    def write(tx) -> int:
        existing = resources.find(tx, ref)
        document = a_pool(maxRestartsPerHour=restarts)
        pool = (
            resources.create(tx, ref, document)
            if existing is None
            else resources.replace(tx, existing, document=document)
        )
        return pool.resource_version

    return store.write(write)


def test_each_revision_shows_the_resources_before_it(store: Store) -> None:
    first = put(store, "a", 1)
    second = put(store, "a", 2)
    third = put(store, "b", 3)
    assert pools(store, first) == {}
    assert pools(store, second) == {"a": 1}
    assert pools(store, third) == {"a": 2}
    assert pools(store, third + 1) == {"a": 2, "b": 3}


def test_a_deleted_resource_is_shown_before_its_deletion(store: Store) -> None:
    put(store, "a", 1)
    last = put(store, "b", 1)
    store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, Ref("pool", "a"))))
    assert pools(store, last + 1) == {"a": 1, "b": 1}
    with store.read() as tx:
        assert set(pools(store, changes.head(tx) + 1)) == {"b"}


def test_an_unchanged_resource_is_still_readable_after_compaction(store: Store) -> None:
    put(store, "old", 1)
    moved = put(store, "new", 1)
    again = put(store, "new", 2)
    store.write(lambda tx: changes.compact(tx, keep=1))
    assert pools(store, again + 1) == {"old": 1, "new": 2}
    with pytest.raises(history.Compacted):
        pools(store, moved + 1)
