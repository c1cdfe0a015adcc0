"""A backup with anti-affinity to its primary is scheduled after the primary, regardless of reconcile order."""

from __future__ import annotations

from contextlib import closing

import pytest

from benchmarks.one_thread import SingleThreadedServer
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import queue, resources
from rmctl.store.capacity import ledger
from tests.support.builders import a_bundle, a_job_entry

PRIMARY, BACKUP = (Ref("job", f"web.{role}.app", "default") for role in ("primary", "backup"))
OTHER = Ref("job", "other.primary.app", "default")


@pytest.mark.parametrize("first", [PRIMARY, BACKUP])
def test_replicas_that_were_both_pending_land_on_different_nodes(tmp_path, first):
    with closing(SingleThreadedServer(tmp_path, nodes=2, vcpu=2)) as fleet:
        claims = [Allocation(node, node, OTHER, node, "default", node, 2000) for node in ("node-0", "node-1")]
        fleet.store.write(lambda tx: [ledger.reserve(tx, claim) for claim in claims])
        entry = a_job_entry("app", requirements={"requiredCapacity": 1})
        spec = a_bundle(entry, pool="default", resiliencePolicy={"sameNode": "forbid"})
        fleet.store.write(lambda tx: resources.create(tx, Ref("bundle", "web", "default"), spec))
        fleet.wait(2)

        def free_both_nodes(tx):
            queue.enqueue(tx, first, tx.now - 1)
            for claim in claims:
                ledger.release(tx, claim.id)

        fleet.store.write(free_both_nodes)
        fleet.wait(2)
        with fleet.store.read() as tx:
            assert {resources.get(tx, ref).status.node for ref in (PRIMARY, BACKUP)} == {"node-0", "node-1"}
