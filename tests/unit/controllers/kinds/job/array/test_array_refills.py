"""When an array's slots stop getting tasks: a node or secret has changed, or too many tasks have failed."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from rmctl.resources.devices import Device
from rmctl.store.auth import secrets
from tests.fixtures.array_fleets import one_node_array_fleet  # noqa: F401
from tests.support.array_fleet import ARRAY, ArrayFleet

GPUS = (Device("g0", "gpu"), Device("g1", "gpu"))
ONE_GPU = {"devices": [{"class": "gpu", "count": 1}], "requiredCapabilities": ["scratch"]}


def report_inventory(fleet: ArrayFleet, **fields: Any) -> None:
    agent = fleet.agents["a"]
    agent.inventory = replace(agent.inventory, **fields)
    fleet.reconnect(agent)


def slots(fleet: ArrayFleet) -> list[Any]:
    return list(fleet.agents["a"].slots.values())


@pytest.mark.parametrize(
    ("change", "remaining"),
    [
        ({}, ["g0", "g1"]),
        ({"devices": (replace(GPUS[0], healthy=False), GPUS[1])}, ["g1"]),
        ({"devices": GPUS[1:]}, ["g1"]),
        ({"capabilities": ()}, []),
        ({"capacity_milli": 1000}, ["g1"]),
    ],
    ids=["unchanged", "faulty device", "missing device", "missing capability", "less capacity"],
)
def test_a_slot_gets_no_task_where_a_new_job_would_not_be_placed(
    fleet: ArrayFleet, change: dict[str, Any], remaining: list[str]
) -> None:
    report_inventory(fleet, devices=GPUS, capabilities=("scratch",))
    fleet.hold_tasks()
    fleet.submit(9999, requirements=ONE_GPU)
    report_inventory(fleet, **change)
    for slot in sorted(slots(fleet), key=lambda slot: slot.command.devices):
        fleet.finish(slot.remaining[0].index)
    assert sorted(slot.command.devices[0] for slot in slots(fleet)) == remaining
    assert (len(fleet.started), fleet.get(ARRAY).status.verdict) == (2 + len(remaining), None)


@pytest.mark.parametrize(
    "use", [{"secretEnv": {"TOKEN": {"secret": "api", "key": "t"}}}, {"files": {"t": {"secret": "api", "key": "t"}}}]
)
def test_tasks_after_a_secret_has_changed_run_in_a_new_slot(fleet: ArrayFleet, use: dict[str, Any]) -> None:
    def set_secret(value: str) -> None:
        fleet.secrets["default", "api", "t"] = value
        fleet.write(lambda tx: secrets.put(tx, "default", "api", "t", f"digest of {value}"))

    set_secret("old")
    fleet.hold_tasks()
    fleet.submit(9, count=1, **use)
    numbers = []
    for index, value in enumerate(("old", "new", "new")):
        set_secret(value)
        fleet.finish(index, ran_seconds=5.0)
        numbers += [slot.command.number for slot in slots(fleet)]
    assert (numbers, fleet.starts) == ([1, 2, 2], Counter(range(4)))


def test_an_array_stops_at_max_failures_and_continues_when_they_are_retried(fleet: ArrayFleet) -> None:
    fleet.exit_code = lambda _task: 127
    fleet.submit({"total": 200, "retries": 0, "maxFailures": 3}, count=1)
    status = fleet.get(ARRAY).status
    assert (status.phase, status.verdict.message, status.tasks.pending, fleet.slot_nodes()) == (
        "dropped",
        "3 of 200 tasks failed; 197 left pending because tasks.maxFailures is 3",
        197,
        [],
    )
    fleet.submit({"total": 200, "retries": 0, "maxFailures": 5}, count=1)
    assert (fleet.get(ARRAY).status.phase, len(fleet.started)) == ("dropped", 5)
    fleet.exit_code = lambda _task: 0
    fleet.request(ARRAY, "retriedAt")
    assert (fleet.get(ARRAY).status.phase, fleet.starts) == ("completed", Counter([*range(200), *range(5)]))


def test_running_tasks_finish_after_max_failures(fleet: ArrayFleet) -> None:
    fleet.hold_tasks()
    fleet.submit({"total": 9, "retries": 0, "maxFailures": 1})
    fleet.finish(0, 1)
    assert fleet.condition(ARRAY) == ("Running", "is finishing its running tasks")
    fleet.finish(1)
    assert (fleet.get(ARRAY).status.phase, [state for state, *_ in fleet.results()]) == (
        "dropped",
        ["failed", "completed"],
    )
    fleet.exit_code = lambda _task: 0
    fleet.request(ARRAY, "rerunAt")
    assert fleet.get(ARRAY).status.tasks.completed == 9
