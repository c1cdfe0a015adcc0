"""Usage and cost history."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import insert

from rmctl.controllers.fleet.retention import CHORES
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.housekeeping import Housekeeping, Retention
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.capacity import ledger, usage
from rmctl.store.capacity.fleet_capacity import CapacityUsage
from rmctl.store.capacity.usage import COST_DAYS, DAY_SECONDS, IDLE, SAMPLE_SECONDS, USAGE_DAYS
from rmctl.store.db.tables import machines
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.builders import a_pool
from tests.support.fake_environment import FakeClock

MIDNIGHT = 1000 * DAY_SECONDS


class Harness:
    """A pool with an 8-vCPU instance that was launched at midnight and costs 4 per hour."""

    def __init__(self, store: Store, clock: FakeClock) -> None:
        self.store, self._clock = store, clock
        store.write(lambda tx: resources.create(tx, Ref("pool", "p"), a_pool()))
        self.launch("n", 4.0)

    def launch(self, node: str, price: float | None) -> None:
        def write(tx: Tx) -> None:
            resources.create(tx, Ref("node", node), {"pool": "p"})
            ledger.set_capacity(tx, node, "p", {"vcpu": (8000, 8000)})
            tx.write(insert(machines).values(node=node, pool="p", tier="t", price=price, ordered_at=tx.now))

        self.store.write(write)

    def claim(self, project: str, milli: int, kind: str = "job", **fields: Any) -> None:
        claim = Allocation(project, project, Ref(kind, "x", project), "i", "p", "n", milli, **fields)
        self.store.write(lambda tx: ledger.reserve(tx, claim))

    def record_at(self, *hours: float) -> None:
        for hour in hours:
            self._clock.time = MIDNIGHT + hour * 3600
            self.store.write(usage.record)

    def read(self, function: Any, *values: Any) -> Any:
        with self.store.read() as tx:
            return function(tx, *values)


@pytest.fixture
def books(tmp_path) -> Iterator[Harness]:
    clock = FakeClock(MIDNIGHT)
    with closing(Store.open(tmp_path, clock, WATCHES, synchronous="OFF")) as store:
        yield Harness(store, clock)


@pytest.mark.parametrize(
    "hours", [(30,), (0.01, 23.9, 24, 30), (5, 5, 30, 30), (20, 10, 15, 30)], ids=["once", "often", "twice", "set back"]
)
def test_each_hour_is_charged_once_to_the_correct_day(books, hours):
    books.record_at(*hours)
    assert books.read(usage.costs_by_day, 0) == pytest.approx({MIDNIGHT: 96, MIDNIGHT + DAY_SECONDS: 24})


def test_an_instance_accrues_cost_from_launch_and_only_if_it_has_a_price(books):
    books.record_at(2)
    books.launch("later", 1.0)
    books.launch("unpriced", None)
    books.record_at(3)
    assert books.read(usage.costs_by_day, 0) == {MIDNIGHT: 13}


def test_instance_cost_is_split_between_projects_by_current_claims(books):
    books.claim("services", 500, service=True)
    books.claim("tomorrow", 500, "reservation", starts_at=MIDNIGHT + DAY_SECONDS, ends_at=MIDNIGHT + 2 * DAY_SECONDS)
    books.record_at(1)
    books.claim("blue", 3000)
    books.claim("red", 1000)
    books.record_at(3)
    assert books.read(usage.costs_by_account, 0) == {("p", "t", IDLE): 4, ("p", "t", "blue"): 6, ("p", "t", "red"): 2}


def test_each_interval_reports_its_peak_and_is_empty_during_server_downtime(books):
    books.record_at(0)
    books.claim("blue", 3000)
    books.record_at(0.1)
    books.store.write(lambda tx: ledger.release(tx, "blue"))
    books.record_at(0.2, 0.5)
    assert books.read(usage.peaks, SAMPLE_SECONDS, 3) == {
        "p": [CapacityUsage(8000, 3000), CapacityUsage(), CapacityUsage(8000, 0)]
    }
    assert books.read(usage.peaks, 3600, 2, "p") == {"p": [CapacityUsage(), CapacityUsage(8000, 3000)]}
    assert books.read(usage.peaks, 3600, 2, "other") == {}


def test_old_rows_are_dropped(books):
    books.record_at(*range(0, 101 * 24, 24))
    assert len(books.read(usage.costs_by_day, 0)) == COST_DAYS
    assert sum(peak != CapacityUsage() for peak in books.read(usage.peaks, DAY_SECONDS, 101)["p"]) == USAGE_DAYS + 1


def test_housekeeping_records_usage(books):
    Housekeeping(books.store, FakeClock(MIDNIGHT), Retention(), CHORES).run_due()
    assert books.read(usage.peaks, 3600, 1) == {"p": [CapacityUsage(8000, 0)]}
