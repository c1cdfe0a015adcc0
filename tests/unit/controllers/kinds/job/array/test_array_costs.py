"""The work per slot does not grow with an array's width, and no memory is retained per batch."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType

import pytest

from rmctl.controllers.providers.instance_reports import ownership_of, put_newer
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.resources.records.agent_report import Instance
from rmctl.store import nodes, resource_rows
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from tests.support.array_fleet import ARRAY, ArrayFleet, array_fleet
from tests.support.builders import a_pool
from tests.support.cloud_stage import Clouds


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[ArrayFleet]:
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("a", vcpu=64)
        yield fleet


def count_calls(work: Callable[[], object]) -> int:
    """Count Python calls. Each item that a generator yields counts as one."""
    events: Counter[str] = Counter()

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        events[event] += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(previous)
    return events["call"]


def store_report(tx: Tx, instance: Instance) -> None:
    put_newer(tx, instance, ownership_of(tx, instance).known)


def calls_for_last_slot(fleet: ArrayFleet, tx: Tx) -> dict[str, int]:
    uid, view = fleet.get(ARRAY).uid, fleet.manager.fleet.view.copy()
    allocation = ledger.list_allocations(tx, uid=uid)[-1]
    instance = next(row for row in nodes.list_instances(tx, uid=uid) if row.id == allocation.id)
    steps = {
        "drop claim": partial(view.drop_claim, allocation.id),
        "put claim": partial(view.put_claim, claim_of(allocation)),
        "release": partial(ledger.release, tx, allocation.id, uid),
        "reserve": partial(ledger.reserve, tx, allocation),
        "report": partial(store_report, tx, replace(instance, pid=8)),
        "exit": partial(store_report, tx, replace(instance, state="exited")),
    }
    return {name: count_calls(step) for name, step in steps.items()}


def test_the_calls_per_slot_do_not_depend_on_the_number_of_slots(fleet: ArrayFleet) -> None:
    fleet.hold_tasks()
    calls = []
    for count in (3, 4, 40):  # the first round prepares statements
        fleet.submit({"total": 100}, count=count, requirements={"requiredCapacity": 0.1})
        fleet.advance(5)
        assert len(fleet.slot_nodes()) == count
        calls.append(fleet.store.write(partial(calls_for_last_slot, fleet)))
    assert calls[1] == calls[2]


def test_exited_instances_are_trimmed_once_the_slots_are_released(fleet: ArrayFleet) -> None:
    fleet.submit({"total": 20}, requirements={"requiredCapacity": 0.1})
    fleet.advance(2)
    with fleet.store.read() as tx:
        states = [instance.state for instance in nodes.list_instances(tx, uid=fleet.get(ARRAY).uid)]
    assert (len(fleet.batches) > 20, states) == (True, ["exited"] * nodes.KEEP_ENDED)


def test_batches_of_tasks_are_not_memoized(fleet: ArrayFleet, monkeypatch: pytest.MonkeyPatch) -> None:
    memoized: list[str] = []
    parse = resource_rows.parse_plain
    monkeypatch.setattr(resource_rows, "parse_plain", lambda model, text: memoized.append(text) or parse(model, text))
    fleet.submit({"total": 700}, count=2)
    assert len(fleet.starts) == 700
    assert [text for text in memoized if '"slots"' in text] == []
