"""The inline and pool-lease placers: results, backlog order and batch limits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.kinds.reservation.placers import (
    PLACERS,
    Inline,
    Pending,
    Placed,
    PlacerContext,
    PoolLease,
)
from rmctl.controllers.scheduling.placement_requests import policy_of
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.placement import FleetView
from rmctl.resources.kinds.pool import PoolSpec
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import Ref
from tests.support.builders import a_pool
from tests.support.reservation_builders import a_node, a_reservation

POLICY = policy_of(PoolSpec.model_validate(a_pool()))


def named_reservation(name: str, **spec) -> Reservation:
    reservation = a_reservation(**{"devices": [{"class": "gpu", "count": 1}], **spec})
    return replace(reservation, ref=Ref("reservation", name, "default"), uid=name)


def context(*nodes, line=(), excluded=None, **scheduling) -> PlacerContext:
    fleet = FleetView()
    for node in nodes:
        fleet.put_node(node)
    return PlacerContext(fleet, POLICY, 1000.0, 7, excluded or {}, line, Scheduling(**scheduling))


@pytest.mark.req("P11")
def test_default_placer_is_inline() -> None:
    assert Scheduling().placer == "inline"
    assert {name: placer.id for name, placer in PLACERS.items()} == {"inline": "inline", "pool-lease": "pool-lease"}


@pytest.mark.req("P1", "P3")
def test_inline_placer_ignores_the_backlog() -> None:
    backlog = [named_reservation("older"), named_reservation("me")]
    placed = Inline().place(named_reservation("me"), context(a_node("a"), line=backlog))
    assert isinstance(placed, Placed)
    assert [change.allocation for change in placed.ledger_changes] == list(placed.allocations)
    assert Inline().place(named_reservation("me"), context(line=backlog)) == Pending("the pool has no nodes")


@pytest.mark.req("P14")
def test_pool_lease_places_the_whole_backlog_oldest_first() -> None:
    backlog = [named_reservation(name) for name in ("first", "second", "third")]
    result = PoolLease().place(backlog[0], context(a_node("a", count=2), line=backlog))
    assert isinstance(result, Placed)
    assert [(change.allocation.uid, change.allocation.devices[0].device) for change in result.ledger_changes] == [
        ("first", "gpu-00"),
        ("second", "gpu-01"),
    ]
    assert [ref.name for ref in result.wake] == ["second"]


def test_unschedulable_reservation_does_not_block_the_backlog() -> None:
    backlog = [named_reservation("big", devices=[{"class": "gpu", "count": 9}]), named_reservation("small")]
    result = PoolLease().place(backlog[0], context(a_node("a"), line=backlog))
    assert isinstance(result, Pending)
    assert (result.reason, [change.allocation.uid for change in result.ledger_changes]) == (
        "no node fits: 1 node has 8 gpu free, 9 needed",
        ["small"],
    )


@pytest.mark.req("P15", "P12")
def test_batch_is_limited_and_enqueues_the_next_reservation() -> None:
    backlog = [named_reservation(f"r{number:02}") for number in range(65)]
    nodes = [a_node(f"n{number}") for number in range(9)]
    result = PoolLease().place(backlog[0], context(*nodes, line=backlog))
    assert isinstance(result, Placed)
    assert (len(result.ledger_changes), result.wake[-1].name) == (64, "r64")
    fewer = PoolLease().place(backlog[0], context(*nodes, line=backlog, max_batch=2))
    assert isinstance(fewer, Placed)
    assert ([change.allocation.uid for change in fewer.ledger_changes], fewer.wake[-1].name) == (["r00", "r01"], "r02")


@pytest.mark.parametrize("max_batch", [1, 2, 64])
def test_reservation_behind_unschedulable_ones_is_placed(max_batch: int) -> None:
    backlog = [named_reservation(f"big{at}", devices=[{"class": "gpu", "count": 9}]) for at in range(3)] + [
        named_reservation("small")
    ]
    result = PoolLease().place(backlog[3], context(a_node("a"), line=backlog, max_batch=max_batch))
    assert isinstance(result, Placed)
    assert [change.allocation.uid for change in result.ledger_changes] == ["small"]
    unplaced = PoolLease().place(backlog[2], context(a_node("a", count=0), line=backlog, max_batch=max_batch))
    assert isinstance(unplaced, Pending)
    assert (unplaced.ledger_changes, unplaced.wake) == ((), ()), (
        "unschedulable reservations would enqueue each other forever"
    )


def test_oldest_reservation_gets_capacity_first_regardless_of_which_is_reconciled() -> None:
    backlog = [named_reservation("old"), named_reservation("new")]
    result = PoolLease().place(backlog[1], context(a_node("a", count=1), line=backlog))
    assert isinstance(result, Pending)
    assert [change.allocation.uid for change in result.ledger_changes] == ["old"]


@pytest.mark.req("P17")
def test_node_is_excluded_after_a_conflict() -> None:
    lost = {"a": "device gpu-0 of a is already booked"}
    result = PoolLease().place(named_reservation("me"), context(a_node("a"), a_node("b"), excluded=lost))
    assert isinstance(result, Placed)
    assert result.allocations[0].node == "b"


@pytest.mark.req("P18")
def test_pool_lease_places_a_gang_inline() -> None:
    member = named_reservation("me", gang={"size": 2})
    result = PoolLease().place(member, context(a_node("a"), line=[named_reservation("older"), member]))
    assert isinstance(result, Placed)
    assert len(result.allocations) == 2


@pytest.mark.parametrize(
    "placer",
    [
        pytest.param("pool-lease", marks=pytest.mark.req("P44")),
        pytest.param("inline", marks=pytest.mark.req("P45")),
    ],
)
def test_reservation_in_an_archived_pool_is_pending(placer: str) -> None:
    archived = replace(context(a_node("a"), line=[named_reservation("me")]), policy=replace(POLICY, archived=True))
    assert PLACERS[placer].place(named_reservation("me"), archived) == Pending("the pool is archived")


@pytest.mark.req("P9", "P10")
def test_placement_is_deterministic() -> None:
    backlog = [named_reservation(name) for name in ("first", "second")]
    for placer in PLACERS.values():
        nodes = [a_node(name) for name in "abc"]
        assert placer.place(backlog[0], context(*nodes, line=backlog)) == placer.place(
            backlog[0], context(*nodes, line=backlog)
        )
