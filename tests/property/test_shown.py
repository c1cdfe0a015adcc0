"""Lists print rows without making resources of them: the same letters as the long way round."""

from __future__ import annotations

import itertools
import json
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import update

from rmctl.api.http import messages, queries
from rmctl.api.http.resources import lists
from rmctl.controllers.registry import WATCHES
from rmctl.resources import registry
from rmctl.resources.conditions import condition
from rmctl.resources.names import Ref
from rmctl.resources.resource import KEY_ANNOTATION
from rmctl.resources.wire import to_wire
from rmctl.store import listing, resources
from rmctl.store.db.tables import resources as table
from rmctl.store.errors import Corrupt
from rmctl.store.resource_rows import checksum
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_spec, a_pool
from tests.support.fake_environment import Clocked

WAKES = [{"kind": "bundle", "key": "b"}]
DOCUMENTS: dict[str, dict[str, Any]] = {
    "pool": a_pool(),
    "node": {"pool": "local"},
    "bundle": a_bundle(),
    "job": a_job_spec(),
    "reservation": {"pool": "local", "wholeNode": True},
    "drain": {"node": "node-a", "force": True, "reason": "\u00fc"},
    "interruption": {"node": "node-a", "deadline": "2026-01-31T12:00:00Z"},
    "migration": {"job": "a/primary/b", "strategy": "overlap"},
    "spare-pool": {"pool": "local", "targetCount": 2, "shape": {"instanceType": "m5.large", "region": "here"}},
    "template": {"images": ["a", "\u00fc\u2028\x7f"]},
    "schedule": {"cron": "0 8 * * *", "wakes": WAKES},
    "webhook": {"secret": {"secret": "hooks", "key": "one"}, "wakes": WAKES},
    "node-service": {"pools": "all", "job": {"command": ["ship"], "requirements": {"requiredCapacity": 0.5}}},
    "alert": {"to": [{"mail": "ops@example.org"}], "after": {"Stalled": 1.5}},
    "oddity": {"any": {"thing": [1, 2.5, 1e22, -0.0, None, True, "\u00fc"]}},
}
STATUSES: dict[str, dict[str, Any]] = {
    "pool": {"nodeCount": 3},
    "job": {"phase": "running", "node": "node-a", "waitingSince": "2026-01-31T12:00:00.250Z"},
    "reservation": {"phase": "active", "start": "2026-01-31T12:00:00Z", "allocations": [{"node": "n"}]},
    "drain": {"phase": "partial", "jobs": [{"jobId": "a/primary/b", "status": "stuck"}]},
    "interruption": {"noticedAt": "2026-01-31T12:00:00.250Z", "outcome": "lapsed"},
    "migration": {"phase": "placing", "phases": [{"name": "placing", "startedAt": "2026-01-31T12:00:00Z"}]},
    "webhook": {"received": 7},
    "oddity": {"mine": {"of": [None, 1e-7, "\n"]}, "nothing": None},
}
words = st.text(st.characters(exclude_categories=("Cs",)), max_size=12)
labels = st.dictionaries(words, words, max_size=3)
annotations = st.dictionaries(st.one_of(st.just(KEY_ANNOTATION), words), words, max_size=3)
numbers = itertools.count()


@pytest.fixture(scope="module")
def store():
    made = Store.in_memory(Clocked(1_700_000_000.75), WATCHES)
    yield made
    made.close()


def test_every_kind_is_tried() -> None:
    assert set(DOCUMENTS) >= set(registry.BUILT_IN)


@pytest.mark.parametrize("kind", DOCUMENTS)
@settings(max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    labels=labels,
    annotations=annotations,
    finalizers=st.lists(words, max_size=2, unique=True),
    status=st.booleans(),
    owner=st.booleans(),
    message=words,
)
def test_a_row_is_printed_as_its_resource_is(store, kind, labels, annotations, finalizers, status, owner, message):
    found = registry.stored_kind(kind)
    ref = Ref(kind, f"b-{next(numbers)}.primary.a", "default" if found.namespaced else "")

    def write(tx):
        parent = resources.create(tx, ref._replace(name=f"{ref.name}.parent"), DOCUMENTS[kind]).uid if owner else None
        made = resources.create(
            tx, ref, DOCUMENTS[kind], labels=labels, annotations=annotations, finalizers=(*finalizers,), owner=parent
        )
        if status:
            told = found.status.model_validate(STATUSES.get(kind, {}))
            known = (condition("Ready", True, "Well", message),)
            made = resources.replace_status(tx, made, told.model_copy(update={"conditions": known}))
        if finalizers:
            resources.request_deletion(tx, made)

    store.write(write)
    with store.read() as tx:
        row = listing.find(tx, ref)
        long_way = resources.get(tx, ref)
        assert listing.text_of(row) == messages.dumps(to_wire(long_way))
        assert (listing.labels_of(row), listing.key_of(row)) == (dict(long_way.labels), long_way.key)


def test_a_status_of_an_older_release_is_printed_as_this_one_knows_it(store):
    """Fields that came since are there, as they are where the resource itself is asked for."""
    ref = Ref("pool", "old")

    def write(tx):
        made = resources.create(tx, ref, a_pool())
        row = {**listing.find(tx, ref)._mapping, "status": "{}"}
        tx.write(update(table).where(table.c.uid == made.uid).values(status="{}", checksum=checksum(row)))

    store.write(write)
    with store.read() as tx:
        text = listing.text_of(listing.find(tx, ref))
        assert text == messages.dumps(to_wire(resources.get(tx, ref)))
    assert json.loads(text)["status"]["nodeCount"] == 0


def test_a_list_is_answered_with_the_letters_of_its_documents(store):
    with store.read() as tx:
        for kind in registry.all_kinds():
            page = lists.page(tx, kind, None, queries.listing({"limit": "7"}, "x"))
            around = {"kind": f"{kind.name}List", "metadata": {}}
            short = messages.list_response(around, page.items).body
            assert short == messages.json_response({**around, "items": page.documents}).body


def test_no_row_is_printed_that_does_not_match_its_checksum(request):
    store = Store.in_memory(Clocked(), WATCHES)  # not the shared one, which other tests list
    request.addfinalizer(store.close)
    ref = Ref("template", "rotten", "elsewhere")

    def write(tx):
        made = resources.create(tx, ref, DOCUMENTS["template"])
        tx.write(update(table).where(table.c.uid == made.uid).values(spec='{"images":["b"]}'))

    store.write(write)
    with store.read() as tx:
        reads = (
            lambda: listing.find(tx, ref),
            lambda: listing.list_rows(tx, "template", "elsewhere"),
            lambda: listing.page(tx, "template", "elsewhere", None, 10),
        )
        for read in reads:
            with pytest.raises(Corrupt):
                read()
        tx.corrupt_rows = {}
        assert (listing.page(tx, "template", "elsewhere", None, 10), list(tx.corrupt_rows)) == ((), [ref])
