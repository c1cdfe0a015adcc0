"""The ledger accepts exactly the claims that the placer's filters allow."""

from __future__ import annotations

import contextlib
import re
from dataclasses import replace
from fractions import Fraction
from itertools import product
from pathlib import Path
from random import Random

import pytest

from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.placement import Amounts, Request
from rmctl.placement.context import context_of
from rmctl.placement.filters import accepts_some_tenant, schedulable
from rmctl.placement.planner import UNKNOWN_TIER
from rmctl.placement.reservations import reserved_shares
from rmctl.resources.devices import Booking, Device
from rmctl.resources.names import Ref
from rmctl.resources.quantities import scaled_down
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.capacity import device_bookings, ledger
from rmctl.store.db.tables import TIMED
from rmctl.store.errors import InsufficientCapacity
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.forks import run_python
from tests.support.ledger_totals import node_capacity
from tests.support.stores import bypass_writer, only_sqlite

REASONS = ("cordoned", "unreachable", "dedicated=acme", "dedicated=zen", "not ready")
TENANTS = (None, "acme", "zen", "other")


@pytest.fixture(autouse=True)
def node(store: Store) -> None:
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    store.write(
        lambda tx: resources.create(tx, Ref("node", "n"), {"pool": "local"}, labels={"rmctl/cap.x": "1", "d": "ssd"})
    )
    store.write(lambda tx: ledger.set_capacity(tx, "n", "local", {"vcpu": (10_000, 10_000)}))


def an_allocation(tenant: str | None = None, *, lease: bool = False, milli: int = 1) -> Allocation:
    owner = Ref("job", "b.primary.w", "default")
    return Allocation("a", "u", owner, "i", "local", "n", milli, tenant=tenant, lease=lease)


def rejection_reason(store: Store, allocation: Allocation, labels: dict[str, str] | None = None) -> str | None:
    """Returns the guards' rejection reason, or None if they accept the allocation, which is then released."""
    try:
        store.write(lambda tx: ledger.reserve(tx, allocation, labels))
    except InsufficientCapacity as error:
        return error.reason
    store.write(lambda tx: ledger.release(tx, "a"))
    return None


@pytest.mark.req("P35", "PA30", "P33", "P28", "P30")
def test_filter_and_ledger_agree_on_blocked_nodes(store: Store) -> None:
    draw = Random(3)
    fleet = Fleet(store)
    fleet.hydrate()
    for _ in range(12):
        reasons = draw.sample(REASONS, draw.choice((0, 1, 1, 2, 3)))
        for reason in REASONS:
            store.write(lambda tx, reason=reason: ledger.unblock(tx, "n", reason))
        for reason in reasons:
            store.write(lambda tx, reason=reason: ledger.block(tx, "n", reason))
        view = fleet.view.node("n")
        assert view is not None
        for tenant, lease in product(TENANTS, (False, True)):
            request = Request(
                owner="default/b.primary.w", pool="local", bundle="b", role="primary", job="w",
                amounts=Amounts(1), tenant=tenant, lease=lease,
            )  # fmt: skip
            accepted = schedulable(request, view, context_of(request, fleet.view, UNKNOWN_TIER)) is None
            assert (rejection_reason(store, an_allocation(tenant, lease=lease)) is None) is accepted, (
                reasons,
                tenant,
                lease,
            )


def test_a_node_dedicated_to_an_empty_name_rejects_jobs_without_a_tenant(store: Store) -> None:
    """This matches the placer's behavior."""
    store.write(lambda tx: ledger.block(tx, "n", "dedicated="))
    assert rejection_reason(store, an_allocation()) == "n is no longer schedulable"


@pytest.mark.parametrize(("tenant", "lease"), list(product(TENANTS, (False, True))))
def test_filter_and_ledger_agree_on_blocked_nodes_for_jobs_of_a_reservation(store: Store, tenant, lease: bool) -> None:
    night = Allocation(
        "r.1.0", "r", Ref("reservation", "night", "default"), "0", "local", "n", 10,
        tenant=tenant, lease=lease, exclusive=lease, starts_at=0.0, holder="default/b",
    )  # fmt: skip
    store.write(lambda tx: ledger.reserve(tx, night))
    fleet = Fleet(store)
    fleet.hydrate()
    request = Request(
        owner="default/b.primary.w", pool="local", bundle="b", role="primary", job="w",
        amounts=Amounts(1), holders=frozenset({"default/b"}), start=1.0,
    )  # fmt: skip
    for reasons in ((), *((block,) for block in REASONS), ("cordoned", "dedicated=acme"), ("cordoned", "not ready")):
        for reason in reasons:
            store.write(lambda tx, reason=reason: ledger.block(tx, "n", reason))
        (part,) = reserved_shares(request, fleet.view)
        accepted = schedulable(request, part.node, context_of(request, fleet.view, UNKNOWN_TIER)) is None
        inside = replace(an_allocation(part.inside.tenant), inside="r", starts_at=1.0)
        assert (rejection_reason(store, inside) is None) is accepted, reasons
        assert accepted is all(block == f"dedicated={tenant}" or (lease and block == "cordoned") for block in reasons)
        for reason in reasons:
            store.write(lambda tx, reason=reason: ledger.unblock(tx, "n", reason))


@pytest.mark.req("P36")
@pytest.mark.parametrize(
    ("reasons", "somebody"),
    [((), True), (("dedicated=acme",), True), (("cordoned",), False), (("cordoned", "dedicated=a"), False),
     (("dedicated=a", "dedicated=b"), False)],
)  # fmt: skip
def test_a_node_is_usable_if_it_has_no_block_or_one_dedication(reasons, somebody) -> None:
    assert accepts_some_tenant(reasons) is somebody


@pytest.mark.req("P53", "P54", "PA24")
def test_labels_are_rechecked_at_commit_time(store: Store) -> None:
    assert rejection_reason(store, an_allocation(), {"rmctl/cap.x": "*", "d": "ssd"}) is None
    assert rejection_reason(store, an_allocation(), {"rmctl/cap.x": "*", "d": "hdd"}) == "n no longer has label d=hdd"
    store.write(lambda tx: resources.replace(tx, resources.get(tx, Ref("node", "n")), labels={"d": "ssd"}))
    assert rejection_reason(store, an_allocation(), {"rmctl/cap.x": "*"}) == "n no longer has label rmctl/cap.x"


def statements(store: Store, write) -> list[str]:
    """Returns the SQL statements that a write runs with a cold cache."""
    seen: list[str] = []

    def traced(tx) -> None:
        tx._driver.set_trace_callback(seen.append)
        try:
            write(tx)
        finally:
            tx._driver.set_trace_callback(None)

    with contextlib.suppress(InsufficientCapacity), bypass_writer(store) as tx:
        traced(tx)
    return seen


TABLES = (
    "node_blocks",
    "labels",
    "devices",
    "device_bookings",
    "node_scalars",
    "port_claims",
    "allocations",
    "pool_rollup",
)


def tables(lines: list[str]) -> list[str]:
    """Returns the tables in order of first access.

    Ignores the initial check for an existing claim, and the queries for time-bounded claims.
    """
    touching = [line for line in lines[1:] if TIMED not in line]
    names = [re.findall(r"(?:FROM|INTO|UPDATE) (\w+)", line)[0] for line in touching]
    return [name for name in dict.fromkeys(names) if name in TABLES]


@pytest.mark.req("P47")
@only_sqlite
def test_without_labels_the_label_table_is_not_read(store: Store) -> None:
    assert "labels" not in tables(statements(store, lambda tx: ledger.reserve(tx, an_allocation())))


@pytest.mark.req("P114", "P127", "P129")
@only_sqlite
def test_tables_are_accessed_in_a_fixed_order(store: Store) -> None:
    """A release accesses its tables in the same order as a reserve."""
    store.write(lambda tx: device_bookings.set_devices(tx, "n", (Device("gpu-0", "gpu"),)))
    allocation = replace(an_allocation(), devices=(Booking("gpu-0"),), ports=("80/tcp",), starts_at=1.0)
    on_reserve = tables(statements(store, lambda tx: ledger.reserve(tx, allocation, {"d": "ssd"})))
    assert on_reserve == list(TABLES)
    on_release = tables(statements(store, lambda tx: ledger.release(tx, "a")))
    assert on_release == [name for name in TABLES if name in on_release]
    assert {"device_bookings", "node_scalars", "allocations", "pool_rollup"} <= set(on_release)


@pytest.mark.req("P113", "P115")
@only_sqlite
def test_guards_stop_at_the_first_rejection(store: Store) -> None:
    store.write(lambda tx: ledger.block(tx, "n", "cordoned"))
    lines = statements(store, lambda tx: ledger.reserve(tx, an_allocation()))
    assert tables(lines) == ["node_blocks"]


@pytest.mark.req("P38", "P39", "P40", "P41", "P42", "PD1", "PA27")
def test_planner_ledger_and_rollup_round_capacity_alike(store: Store) -> None:
    """100 × 0.29 is 29 everywhere: 29 units fit and 30 are rejected."""
    capacity = scaled_down(100, 0.29)
    store.write(lambda tx: ledger.set_capacity(tx, "n", "local", {"vcpu": (100, capacity)}))
    fleet = Fleet(store)
    fleet.hydrate()
    node = fleet.view.node("n")
    assert node is not None
    with store.read() as tx:
        assert (
            capacity,
            node.capacity.capacity_milli,
            node_capacity(tx, "n")["vcpu"][1],
            ledger.rollup(tx, "local")["vcpu"][0],
        ) == (29, 29, 29, 29)
    assert rejection_reason(store, an_allocation(milli=29)) is None
    assert rejection_reason(store, an_allocation(milli=30)) == "n does not have enough free vcpu"


@pytest.mark.req("P39", "PA27", "PD1")
def test_the_floor_is_exact_for_every_pair() -> None:
    for total in range(1, 201):
        for percent in range(1, 101):
            ratio = percent / 100
            assert scaled_down(total, ratio) == total * Fraction(percent, 100) // 1
    assert scaled_down(1, 0.9999999999) == 0


@pytest.mark.req("P43")
def test_the_ledger_decides_if_the_planner_is_out_of_date(store: Store) -> None:
    store.write(lambda tx: ledger.set_capacity(tx, "n", "local", {"vcpu": (10_000, 500)}))
    assert rejection_reason(store, an_allocation(milli=501)) == "n does not have enough free vcpu"


@pytest.mark.req("P25")
def test_a_cordon_blocks_its_node_in_the_same_transaction(store: Store) -> None:
    def cordoned(tx, enabled: bool) -> None:
        node = resources.get(tx, Ref("node", "n"))
        resources.replace(tx, node, document={**node.document, "cordoned": enabled})

    def dies(tx) -> None:
        cordoned(tx, True)
        assert ledger.blocks(tx, "n") == ("cordoned",)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        store.write(dies)
    for enabled in (False, True, False):
        store.write(lambda tx, enabled=enabled: cordoned(tx, enabled))
        with store.read() as tx:
            node = resources.get(tx, Ref("node", "n"))
            assert (node.spec.cordoned, ledger.blocks(tx, "n")) == (enabled, ("cordoned",) * enabled)


KILLED_WRITE_SCRIPT = """
import os, sys
from pathlib import Path
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store.capacity import ledger
from rmctl.store import resources
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.stores import bypass_writer

store = Store.open(Path(sys.argv[1]), Threads(), WATCHES)
store.write(lambda tx: resources.create(tx, POOL, a_pool()))
store.write(lambda tx: resources.create(tx, Ref("node", "n"), {"pool": POOL.name}))


def dies(tx):
    node = resources.get(tx, Ref("node", "n"))
    taints = [{"key": "dedicated", "value": "acme"}]
    resources.replace(tx, node, document={**node.document, "cordoned": True, "taints": taints})
    assert ledger.blocks(tx, "n") == ("cordoned", "dedicated=acme")
    os.kill(os.getpid(), 9)


store.write(dies)
"""


@pytest.mark.req("P25")
def test_a_killed_write_leaves_neither_a_cordon_nor_a_block(tmp_path: Path) -> None:
    root = Path(__file__).parents[3]
    result = run_python(KILLED_WRITE_SCRIPT, tmp_path, cwd=root)
    assert result.returncode == -9, result.stderr
    with contextlib.closing(Store.open(tmp_path, FakeClock(), WATCHES)) as store, store.read() as tx:
        node = resources.get(tx, Ref("node", "n"))
        assert (node.spec.cordoned, node.spec.taints, ledger.blocks(tx, "n")) == (False, (), ())


def test_blocks_from_one_transaction_are_listed_in_a_fixed_order(store: Store) -> None:
    added = [("draining", "b"), ("draining", "a"), ("cordoned", "")]
    store.write(lambda tx: [ledger.block(tx, "n", reason, cause) for reason, cause in added])
    rows = store.write(lambda tx: ledger.block_rows(tx, "n"))
    assert [(row.reason, row.cause) for row in rows] == sorted(added)
