"""A statement's scope contains only the columns that its SQL constrains, and a missing column never hides a row."""

from __future__ import annotations

import pytest
from sqlalchemy import bindparam, delete, exists, or_, select, update
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.store import nodes, resources
from rmctl.store.db.read_ahead import ReadAhead, ReadSet
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import instances as table
from rmctl.store.db.tables import resources as resources_table
from rmctl.store.errors import StoreError
from tests.support.builders import POOL, a_pool

OF_UID, OF_ID = table.c.uid == bindparam("u"), table.c.id == bindparam("i")
OTHER = table.alias()
UPSERT = insert(table).on_conflict_do_update(index_elements=["uid", "id"], set_={"node": "m"})


@pytest.mark.parametrize(
    ("statement", "values", "scope"),
    [
        (insert(table), {"uid": "a", "node": "n"}, {"uid": "a", "node": "n"}),
        (insert(table).values(uid=bindparam("u"), node="n"), {"u": "a"}, {"uid": "a"}),
        (UPSERT, {"uid": "a", "id": "b", "node": "n"}, {"uid": "a", "id": "b"}),
        (delete(table).where(OF_UID, OF_ID), {"u": "a", "i": "b"}, {"uid": "a", "id": "b"}),
        (delete(table).where(or_(OF_UID, OF_ID)), {"u": "a", "i": "b"}, {}),
        (delete(table).where(table.c.uid != bindparam("uid")), {"uid": "a"}, {}),
        (delete(table).where(table.c.node == bindparam("uid")), {"uid": "n"}, {"node": "n"}),
        (update(table).where(OF_UID), {"u": "a", "node": "n"}, {"uid": "a"}),
        (update(table).where(OF_UID, OF_ID), {"u": "a", "i": "b", "uid": "c"}, {"id": "b"}),
        (update(table).where(OF_UID).values(uid=bindparam("to")), {"u": "a", "to": "c"}, {}),
    ],
)
def test_a_write_is_scoped_to_its_constrained_columns(statement, values, scope):
    assert prepared(statement).scope(values) == scope


@pytest.mark.parametrize(
    "query",
    [
        select(table).where(OF_ID),
        select(table).where(or_(OF_UID, OF_ID)),
        select(table).where(OF_UID, OTHER.c.node == table.c.node),
        select(table).where(OF_UID, exists().where(OTHER.c.node == table.c.node)),
    ],
)
def test_a_query_cannot_declare_a_key_that_it_does_not_filter_by(query):
    with pytest.raises(ValueError, match="does not filter by its key columns"):
        prepared(query, key=["uid"])


@pytest.mark.parametrize("read_ahead", [False, True])
def test_a_write_that_does_not_name_the_key_is_visible_under_every_key(store, read_ahead):
    query = prepared(select(table.c.state).where(OF_UID), key=["uid"], batchable=True)

    def write(tx):
        tx.read_ahead = ReadAhead(ReadSet()) if read_ahead else None
        nodes.put_instance(tx, Instance("a", "i", "primary", "n", 1, "running"))
        before = tx.execute(query, {"u": "a"}).first().state, nodes.list_instances(tx, uid="a")[0].state
        tx.defer(prepared(update(table).where(OF_ID)), {"i": "i", "state": "exited"})
        return before, (tx.execute(query, {"u": "a"}).first().state, nodes.list_instances(tx, uid="a")[0].state)

    assert store.write(write) == (("running", "running"), ("exited", "exited"))


def test_a_rollback_evicts_what_was_read_after_an_unprepared_write(store):
    def write(tx):
        tx.write(update(resources_table).values(owner="undone"))
        assert resources.get(tx, POOL).owner == "undone"
        raise StoreError("refused")

    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    with pytest.raises(StoreError, match="refused"):
        store.write(write)
    assert store.write(lambda tx: resources.get(tx, POOL).owner) is None


def test_the_last_resource_of_a_kind_is_found_by_label_after_its_deletion_was_rolled_back(store):
    ref = Ref("pool", "last")

    def write(tx):
        resources.request_deletion(tx, resources.get(tx, ref))
        assert resources.labelled(tx, "pool", "k", "v") == ()
        raise StoreError("refused")

    created = store.write(lambda tx: resources.create(tx, ref, a_pool(), labels={"k": "v"}))
    with pytest.raises(StoreError, match="refused"):
        store.write(write)
    assert store.write(lambda tx: resources.labelled(tx, "pool", "k", "v")) == (created,)
