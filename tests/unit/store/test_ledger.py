"""The ledger never overcommits a node, and its totals match the claims."""

from __future__ import annotations

import pytest
from sqlalchemy import delete, select

from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store.capacity import capacity_audit, ledger
from rmctl.store.db.tables import port_claims
from rmctl.store.errors import InsufficientCapacity
from rmctl.store.store import Store
from tests.support.ledger_totals import node_capacity, sum_claims


def an_allocation(id_: str = "a", node: str = "n", **more) -> Allocation:
    values = {"capacity_milli": 1000, **more}
    return Allocation(id_, f"uid-{id_}", Ref("job", f"b.primary.{id_}", "default"), id_, "p", node, **values)


@pytest.fixture(autouse=True)
def set_node_capacity(store: Store) -> None:
    store.write(
        lambda tx: ledger.set_capacity(tx, "n", "p", {"vcpu": (4000, 2900), "cores": (4, 4), "memory": (100, 100)})
    )


def reserve(store: Store, allocation: Allocation) -> None:
    store.write(lambda tx: ledger.reserve(tx, allocation))


def state(store: Store):
    with store.read() as tx:
        return node_capacity(tx, "n"), ledger.list_allocations(tx), ledger.rollup(tx, "p")


@pytest.mark.req("P42", "P118", "P123")
def test_the_last_unit_is_claimed_and_the_next_is_rejected(store: Store) -> None:
    for number in range(29):
        reserve(store, an_allocation(str(number), capacity_milli=100))
    before = state(store)
    with pytest.raises(InsufficientCapacity, match="n does not have enough free vcpu"):
        reserve(store, an_allocation("30", capacity_milli=100))
    assert state(store) == before


@pytest.mark.req("P115", "P120")
def test_a_blocked_node_rejects_claims(store: Store) -> None:
    store.write(lambda tx: ledger.block(tx, "n", "cordoned", "spec"))
    with pytest.raises(InsufficientCapacity, match="n is no longer schedulable"):
        reserve(store, an_allocation())


@pytest.mark.req("F211", "P119")
def test_a_port_is_claimed_once_and_a_failed_claim_changes_nothing(store: Store) -> None:
    reserve(store, an_allocation("a", ports=("80/tcp",)))
    before = state(store)
    with pytest.raises(InsufficientCapacity, match="port 80/tcp on n is already in use"):
        reserve(store, an_allocation("b", ports=("80/tcp",)))
    assert state(store) == before
    reserve(store, an_allocation("c", ports=("80/udp",)))


def test_reserve_and_release_are_idempotent(store: Store) -> None:
    reserve(store, an_allocation(ports=("80/tcp",)))
    once = state(store)
    reserve(store, an_allocation(ports=("80/tcp",)))
    assert state(store) == once
    assert store.write(lambda tx: ledger.release(tx, "a")) is not None
    empty = state(store)
    assert store.write(lambda tx: ledger.release(tx, "a")) is None
    assert state(store) == empty
    reserve(store, an_allocation("b", ports=("80/tcp",)))


@pytest.mark.req("P130")
def test_the_rollup_is_the_sum_of_live_claims(store: Store) -> None:
    reserve(store, an_allocation("a", capacity_milli=700, cores=2))
    reserve(store, an_allocation("b", capacity_milli=300, memory_mib=10))
    store.write(lambda tx: ledger.release(tx, "a"))
    store.write(
        lambda tx: ledger.set_capacity(tx, "n", "p", {"vcpu": (4000, 4000), "cores": (4, 4), "memory": (100, 100)})
    )
    with store.read() as tx:
        claimed = {resource: amount for resource, (_, amount) in ledger.rollup(tx, "p").items()}
        assert claimed == sum_claims(tx, "p") == {"vcpu": 300, "cores": 0, "memory": 10}
        assert ledger.rollup(tx, "p")["vcpu"][0] == 4000


@pytest.mark.parametrize(
    ("held", "asked"), [("10-19/udp", "19/udp"), ("10/udp", "10-19/udp"), ("10-19/udp", "19-29/udp")]
)
def test_a_range_is_one_claim_that_excludes_every_overlap(store: Store, held: str, asked: str) -> None:
    reserve(store, an_allocation("a", ports=(held,)))
    with pytest.raises(InsufficientCapacity, match=f"port {held} on n is already in use"):
        reserve(store, an_allocation("b", ports=(asked,)))
    reserve(store, an_allocation("c", ports=("10-19/tcp", "1-9/udp")))
    store.write(lambda tx: ledger.release(tx, "a"))
    reserve(store, an_allocation("b", ports=(asked,)))
    with store.read() as tx:
        assert len(tx.execute(select(port_claims)).all()) == 3


def test_the_audit_reports_overlapping_ports(store: Store) -> None:
    reserve(store, an_allocation("a", ports=("10-19/udp",)))
    store.write(lambda tx: tx.write(delete(port_claims)))
    reserve(store, an_allocation("b", ports=("15/udp", "15/tcp")))
    with store.read() as tx:
        over = [finding.message for finding in capacity_audit.audit(tx) if finding.kind == "over"]
    assert over == ["port 15/udp of b overlaps 10-19/udp of a"]
