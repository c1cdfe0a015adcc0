"""Housekeeping reads individual fields from many resources without parsing the resources."""

from __future__ import annotations

from functools import partial

from rmctl.resources.kinds.migration import PhaseTimes
from rmctl.resources.names import Ref
from rmctl.store import listing, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock


def test_resources_with_the_required_field_are_listed_newest_first(store: Store, clock: FakeClock) -> None:
    def create(tx: Tx, name: str, outcome: str | None) -> None:
        migration = resources.create(tx, Ref("migration", name, "p"), {"job": "a/primary/b"}, finalizers=("test/held",))
        phases = tuple(PhaseTimes(name=phase, started_at=0.0) for phase in ("pending", "done"))
        resources.replace_status(
            tx, migration, migration.status.model_copy(update={"outcome": outcome, "phases": phases})
        )

    for name, outcome in (("old", "done"), ("running", None), ("deleted", "done"), ("new", "done")):
        clock.time += 1
        store.write(partial(create, name=name, outcome=outcome))
    store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, Ref("migration", "deleted", "p"))))
    with store.read() as tx:
        rows = listing.list_fields(tx, "migration", "status.outcome", "spec.job", "status.phases[#-1].name")
    assert [tuple(row) for row in rows] == [("p", name, "done", "a/primary/b", "done") for name in ("new", "old")]
