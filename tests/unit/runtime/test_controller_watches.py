"""A controller's watches and hooks run in the same transaction as the write that triggers them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from rmctl.controllers.registry import CONTROLLERS
from rmctl.controllers.runtime.watches import ControllerWatches, Hooks, Owns, Watches
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft
from rmctl.store.errors import ReadOnly
from rmctl.store.notifications import KeyDue
from rmctl.store.store import Store
from tests.support.builders import a_pool
from tests.support.fake_environment import FakeClock

POOLS = (Ref("pool", "a"), Ref("pool", "b"))
NODE = Ref("node", "n")
Open = Callable[..., Store]


@pytest.fixture
def store_with() -> Iterator[Open]:
    """Opens a store with two pools, a node owned by the first, and a controller with the given attributes."""

    def create(tx: Tx) -> None:
        owner, _ = (resources.create(tx, ref, a_pool()) for ref in POOLS)
        resources.create(tx, NODE, {"pool": "a"}, owner=owner.uid, finalizers=("test/held",))

    def open_store(**controller: Any) -> Store:
        store = Store.in_memory(FakeClock(), ControllerWatches([SimpleNamespace(**controller)]))
        stack.enter_context(closing(store)).write(create)
        return store

    with ExitStack() as stack:
        yield open_store


def set_status(tx: Tx, **fields: Any) -> None:
    node = resources.get(tx, NODE)
    resources.replace_status(tx, node, node.status.model_copy(update=fields))


WRITES: dict[str, Callable[[Tx], object]] = {
    "spec": lambda tx: resources.replace(tx, resources.get(tx, NODE), document={"pool": "a", "cordoned": True}),
    "metadata": lambda tx: resources.replace(tx, resources.get(tx, NODE), labels={"rack": "1"}),
    "status": partial(set_status, zone="z"),
    "removal": lambda tx: resources.drop_finalizers(tx, resources.get(tx, NODE)),
}


def enqueued_pools(store: Store, write: Callable[[Tx], object]) -> dict[str, float]:
    """Returns the delay for each pool that the write enqueues."""

    def run(tx: Tx) -> dict[str, float]:
        write(tx)
        return {
            notification.ref.name: notification.at - tx.now
            for notification in tx.notifications
            if isinstance(notification, KeyDue) and notification.ref in POOLS
        }

    return store.write(run)


@pytest.mark.parametrize("write", WRITES)
def test_a_bare_watch_enqueues_every_resource_of_its_controller(store_with: Open, write: str) -> None:
    store = store_with(kind="pool", watches=(Watches(Node),))
    assert enqueued_pools(store, WRITES[write]) == {"a": 0, "b": 0}


def test_a_watch_is_limited_by_its_mapping_its_writes_and_its_predicate(store_with: Open) -> None:
    watch = Watches(
        Node,
        lambda _tx, node: [Ref("pool", node.status.zone)],
        ("status",),
        lambda a, b: a.status.zone != b.status.zone,
    )
    store = store_with(kind="pool", watches=(watch, Owns(Node, when=lambda *_: False)))
    writes = (partial(set_status, zone="b"), partial(set_status, address="10.0.0.1"), WRITES["spec"])
    assert [enqueued_pools(store, write) for write in writes] == [{"b": 0}, {}, {}]


def test_an_owner_is_enqueued_immediately_unless_it_declares_otherwise(store_with: Open) -> None:
    owns = Owns(Node, when=lambda _pool, _before, node: node.status.zone == "z", debounce_seconds=lambda _pool: 2.0)
    plain, limited = store_with(kind="pool"), store_with(kind="pool", watches=(owns,))
    writes = (partial(set_status, zone="y"), partial(set_status, zone="z"))
    assert [enqueued_pools(plain, write) for write in writes] == [{"a": 0}, {"a": 0}]
    assert [enqueued_pools(limited, write) for write in writes] == [{}, {"a": 2}]


def test_a_failing_hook_rolls_back_the_write_and_its_enqueues(store_with: Open) -> None:
    def refuse(tx: Tx, _node: Node) -> None:
        queue.enqueue(tx, Ref("pool", "c"))
        raise ValueError("refused")

    store = store_with(kind="node", hooks=Hooks(removal=refuse))
    with pytest.raises(ValueError, match="refused"):
        store.write(WRITES["removal"])
    with store.read() as tx:
        assert (resources.get(tx, NODE).deleting, "c" in {row.name for row in queue.list_all(tx)}) == (False, False)


def test_a_draft_runs_the_same_hooks(store_with: Open) -> None:
    store = store_with(kind="node", hooks=Hooks(finalizers=lambda _tx, _node: ("test/last",)))
    with store.read() as snapshot:
        draft = Draft(snapshot, str, lambda: None)
        assert resources.request_deletion(draft, resources.get(draft, NODE)).finalizers == ("test/held", "test/last")


def test_a_transaction_without_watches_cannot_write_a_resource(store_with: Open) -> None:
    with store_with(kind="node").read() as snapshot, pytest.raises(ReadOnly):
        WRITES["spec"](Tx(snapshot._pinned, snapshot.now, writable=True))


@pytest.mark.parametrize("controller", CONTROLLERS, ids=lambda controller: controller.kind)
def test_exactly_the_broad_watches_state_a_reason(controller):
    for watch in getattr(controller, "watches", ()):
        if isinstance(watch, Watches):
            is_broad = watch.when is None and (watch.keys is None or "status" in watch.on)
            assert bool(watch.why_unfiltered) == is_broad, watch
