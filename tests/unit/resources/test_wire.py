"""Wire JSON assembled from stored fragments matches serializing the whole object."""

from __future__ import annotations

from contextlib import closing

from rmctl.controllers.registry import WATCHES
from rmctl.resources.canonical_json import canonical
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.wire import to_wire
from rmctl.store.resource_rows import change_of, with_texts
from rmctl.store.store import Store
from tests.support.builders import a_pool
from tests.support.fake_environment import FakeClock


def test_assembled_json_equals_the_canonical_json_of_the_object() -> None:
    status = PoolStatus(node_count=2, conditions=(condition("Ready", True, "HasCapacity", 'sagt "ü"'),))
    pool = Pool(
        ref=Ref("pool", "local"),
        uid="u",
        generation=3,
        resource_version=7,
        spec=PoolSpec.model_validate(a_pool()),
        status=status,
        document=a_pool(),
        labels={"b": "2", "a": "1"},
        annotations={"note": "ö"},
        finalizers=("x",),
        owner="o",
        created_at=1000.5,
        deletion_timestamp=1001.0,
    )
    with closing(Store.in_memory(FakeClock(), WATCHES)) as store, store.read() as tx:
        assert change_of(tx, with_texts(pool)) == canonical(to_wire(pool))
