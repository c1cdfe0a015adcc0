"""Arrays together with reservations, node loss, updates and restarts."""

from __future__ import annotations

import sqlite3
from collections import Counter
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from rmctl.api.agents.reports import SlotUpdate
from rmctl.api.http.write_rules.deletion_checks import still_deleting
from rmctl.controllers.kinds.job.array import view as array_view
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.task_report import TaskResult
from rmctl.store import queue, tasks
from rmctl.store.capacity import capacity_audit
from rmctl.store.capacity.slot_numbers import SLOT_GAP
from rmctl.store.maintenance import restore
from rmctl.store.store import Store
from tests.fixtures.array_fleets import one_node_array_fleet  # noqa: F401
from tests.support.array_fleet import ARRAY, BUNDLE, ArrayFleet
from tests.support.elastic_fleet import ref_of

pytestmark = pytest.mark.slow

WHOLE_NODE = {"pool": "local", "amounts": {"vcpuMilli": 2000}}


def test_restart_failed_retries_each_task_once_although_it_proceeds_in_parts(
    fleet: ArrayFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(array_view, "MAX_ROWS_PER_RECONCILE", 2)
    fleet.exit_code = lambda _task: 1
    fleet.submit({"total": 20, "retries": 0})
    running_while_retrying = []
    observe = array_view.observe

    def observe_and_record(*args):
        view = observe(*args)
        if view.failed:
            running_while_retrying.append(view.counts.running)
        return view

    monkeypatch.setattr(array_view, "observe", observe_and_record)
    fleet.request(ARRAY, "retriedAt")
    assert (running_while_retrying, fleet.starts) == ([0] * 10, Counter([*range(20)] * 2))


def test_a_request_time_is_compared_with_the_precision_of_the_status() -> None:
    assert (array_view.is_new(5.1234, 5.123), array_view.is_new(5.124, 5.123)) == (False, True)


def test_an_exclusive_slot_does_not_share_a_node_with_a_slot_of_the_previous_spec(fleet: ArrayFleet) -> None:
    fleet.hold_tasks()
    fleet.submit(5, exclusive=True)
    fleet.submit(5, exclusive=True, command=["new"])
    assert (fleet.slot_nodes(), fleet.condition(ARRAY)[0]) == (["a"], "Running")
    fleet.finish(0)
    assert (fleet.slot_nodes(), [start.spec.command[0] for start in fleet.agents["a"].starts]) == (
        ["a"], ["sleep", "new"],
    )  # fmt: skip


def test_a_slot_in_a_reservation_is_refilled_on_its_tenants_dedicated_node(fleet: ArrayFleet) -> None:
    fleet.apply("node/a", {"taints": [{"key": "dedicated", "value": "acme"}]})
    fleet.apply("reservation/r", {**WHOLE_NODE, "holder": "lab", "tenant": "acme"})
    fleet.submit(20, count=1)
    assert (len(fleet.started), len(fleet.agents["a"].starts)) == (20, 1)


def test_a_slot_that_has_outlived_its_estimated_end_yields_to_the_reservation_behind_it(fleet: ArrayFleet) -> None:
    fleet.hold_tasks()
    fleet.submit(9, count=1, timeLimitSeconds=10, stopGraceSeconds=0)
    fleet.apply("reservation/r", {**WHOLE_NODE, "start": rfc3339(fleet.clock.time + 11), "durationSeconds": 600})
    assert fleet.get("reservation/r").status.allocations
    fleet.advance(12)
    fleet.finish(0)
    assert (fleet.slot_nodes(), len(fleet.started)) == ([], 1)


def test_a_slot_without_tasks_is_not_held_on_a_lost_node(fleet: ArrayFleet) -> None:
    fleet.hold_tasks()
    fleet.submit(2, count=1, onDisconnect="hold")
    fleet.join("b")
    agent = fleet.agents["a"]
    fleet.facts.disconnected("a")  # so that the slot is not refilled
    agent.run(next(iter(agent.slots.values())), 0)
    fleet.disconnect("a")
    fleet.advance(90, step=10)
    assert (fleet.slot_nodes(), fleet.starts) == (["b"], Counter(range(2)))


def test_a_lost_slot_is_stopped_if_its_node_returns_without_reconnecting(fleet: ArrayFleet) -> None:
    fleet.hold_tasks()
    fleet.submit(1, onDisconnect="replace")
    fleet.join("b")
    agent = fleet.agents.pop("a")  # its heartbeats stop, but its stream stays open
    fleet.advance(20, step=10)
    fleet.write(lambda tx: queue.enqueue(tx, ref_of("node/a")))
    fleet.advance(70, step=10)
    assert fleet.slot_nodes() == ["b"]
    fleet.agents["a"] = agent
    fleet.advance(40, step=10)
    assert (agent.slots, fleet.results()) == ({}, [("running", 2, "")])
    fleet.delete(BUNDLE)
    fleet.advance(1)
    assert fleet.list("bundle") == ()


def test_slots_that_wait_for_the_start_time_are_scheduled_and_not_idle(fleet: ArrayFleet) -> None:
    (tier,) = fleet.get("pool/local").document["tiers"]
    fleet.apply("pool/local", {"tiers": [{**tier, "placementLeadMs": 60_000}]})
    fleet.submit(3, startDateTime=rfc3339(fleet.clock.time + 5))
    with fleet.store.read() as tx:
        findings = [finding.kind for finding in capacity_audit.audit(tx)]
    assert (fleet.slot_nodes(), fleet.get(ARRAY).status.phase, findings) == (["a", "a"], "scheduled", [])
    fleet.advance(6)
    assert fleet.get(ARRAY).status.phase == "completed"


def test_a_blocked_deletion_names_the_node_that_has_a_slot(fleet: ArrayFleet) -> None:
    fleet.hold_tasks()
    fleet.submit(1)
    fleet.disconnect("a")
    fleet.delete(BUNDLE)
    fleet.advance(20, step=10)
    with fleet.store.read() as tx:
        assert "while node a is not responding" in str(still_deleting(tx, fleet.get(BUNDLE), None))


@pytest.mark.parametrize(("entry", "used"), [({}, 2), ({"requirements": {"requiredCapacity": 9}}, 0)])
def test_a_restore_skips_the_slot_numbers_that_may_have_been_used(
    fleet: ArrayFleet, tmp_path: Path, entry: dict[str, object], used: int
) -> None:
    fleet.hold_tasks()
    fleet.submit(5, **entry)
    backup = tmp_path / "backup.db"
    with closing(sqlite3.connect(next(tmp_path.rglob("state.db")))) as source:
        source.execute("VACUUM INTO ?", (str(backup),))
    restore.restore(backup, tmp_path / "restored", by="me", now=fleet.clock.time)
    with closing(Store.open(tmp_path / "restored", Threads(), WATCHES)) as store, store.read() as tx:
        assert tasks.get_counts(tx, fleet.get(ARRAY).uid).last_slot == used + SLOT_GAP


def fail_on(fleet: ArrayFleet, *broken: str) -> None:
    """Let the tasks on these nodes fail, and finish the others only when there is nothing else to do."""
    for _ in range(100):
        slots = [(name, slot) for name, agent in fleet.agents.items() for slot in agent.slots.values()]
        running = [(name not in broken, slot.remaining[0].index) for name, slot in slots if slot.remaining]
        if not running:
            return
        is_healthy, index = min(running)
        fleet.finish(index, 0 if is_healthy else 1, ran_seconds=60.0)
    raise AssertionError("the array did not end")


@pytest.mark.parametrize("retries", [1, 2])
@pytest.mark.parametrize("broken", ["a", "ab"])
def test_broken_nodes_do_not_use_up_the_retries(fleet: ArrayFleet, broken: str, retries: int) -> None:
    for name in {"b", "c"} - fleet.agents.keys():
        fleet.join(name)
    fleet.hold_tasks()
    fleet.submit({"total": 8, "retries": retries})
    fail_on(fleet, *broken)
    assert [row.state for row in fleet.rows()] == ["completed"] * 8


def test_a_healthy_node_that_fails_a_task_first_is_not_mistaken_for_the_broken_one(fleet: ArrayFleet) -> None:
    fleet.join("c")
    fleet.hold_tasks()
    fleet.submit({"total": 10, "retries": 1})
    flaky = next(row.task for row in fleet.rows() if row.node == "c")
    fleet.finish(flaky, 1, ran_seconds=60.0)
    fleet.facts.report_all(
        [
            SlotUpdate("a", replace(slot.progress, results=(TaskResult(slot.remaining[0].index, 1, code=1),)))
            for slot in fleet.agents["a"].slots.values()
        ]
    )
    fleet.advance(1)
    fail_on(fleet, "a")
    assert [row.state for row in fleet.rows()] == ["completed"] * 10


def test_last_retries_that_a_slot_returns_still_avoid_the_broken_node(fleet: ArrayFleet) -> None:
    fleet.join("c", vcpu=1)
    fleet.hold_tasks()
    fleet.submit({"total": 4, "retries": 1})
    while failing := [row.task for row in fleet.rows() if (row.state, row.node) == ("running", "a")]:
        fleet.finish(failing[0], 1)
    fleet.finish(next(row.task for row in fleet.rows() if row.state == "running"))
    (slot,) = fleet.agents["c"].slots.values()
    returned = tuple(TaskResult(task.index, task.attempt, returned=True) for task in slot.remaining[1:])
    fleet.facts.report_all([SlotUpdate("c", replace(slot.progress, results=returned))])
    fleet.advance(31, step=31)
    assert (len(returned), fleet.slot_nodes()) == (2, ["c"])


def test_the_only_slot_leaves_a_broken_node_for_the_last_retries(fleet: ArrayFleet) -> None:
    fleet.hold_tasks()
    fleet.submit(2, count=1)
    fleet.join("c")
    fail_on(fleet, *fleet.slot_nodes())
    assert fleet.results() == [("completed", 3, "exit 0")] * 2


def test_an_array_says_which_node_gets_no_last_retries_and_ends_if_all_are_broken(fleet: ArrayFleet) -> None:
    fleet.join("c")
    fleet.hold_tasks()
    fleet.submit({"total": 2 * len(fleet.agents), "retries": 1})
    fleet.finish(next(row.task for row in fleet.rows() if row.node == "c"), 1)
    assert fleet.condition(ARRAY)[1] == "is running its tasks (last retries are avoiding c, where tasks have failed)"
    fail_on(fleet, *fleet.agents)
    assert (fleet.get(ARRAY).status.phase, set(fleet.results())) == ("dropped", {("failed", 2, "exit 1")})
