"""Watchers see the status with which a controller drops a resource's last finalizer."""

from __future__ import annotations

from contextlib import closing

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.commit import commit
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.conditions import condition
from rmctl.resources.names import Ref
from rmctl.store import changes, queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.builders import a_bundle


@pytest.mark.parametrize(
    ("kind", "spec", "types"),
    [("migration", {"job": "b/primary/web"}, ["MODIFIED", "DELETED"]), ("bundle", a_bundle(), ["DELETED"])],
)
def test_the_final_status_has_its_own_revision_unless_the_kind_omits_it(kind, spec, types) -> None:
    """`rmctl migrate` reads the outcome of a cancelled migration from the MODIFIED event."""

    def finalize(tx: Tx) -> list[tuple[str, str]]:
        created = resources.create(tx, Ref(kind, "x", "default"), spec, finalizers=("cleanup",))
        deleting, head = resources.request_deletion(tx, created), changes.head(tx)
        (claim,) = queue.claim(tx, queue.MAIN, 1, float)
        status = deleting.status.model_copy(update={"conditions": (condition("Ready", False, "Cancelled", ""),)})
        commit(tx, claim, deleting, Decision(status, finalizers=()))
        log = changes.since(tx, head, kind=kind)
        return [(change.type, change.document["status"]["conditions"][0]["reason"]) for change in log]

    with closing(Store.in_memory(Threads(), WATCHES)) as store:
        assert store.write(finalize) == [(type_, "Cancelled") for type_ in types]
