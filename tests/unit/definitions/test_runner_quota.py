"""Runner quotas: a kind whose reconciles hang cannot starve other kinds, and a spinning key is throttled."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from rmctl import Result, Spec, condition_true, resource_manager
from rmctl.controllers.definitions.server.fairness import LONG_SECONDS, MAX_IMMEDIATE_REQUEUES, RunnerQuota
from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.store import queue
from rmctl.store.queue import QueueClaim
from rmctl.store.store import Store
from rmctl.testing import Clock, Trial

pytestmark = pytest.mark.slow

WORKERS = 4


class QuotaHarness:
    """A work queue of custom resource keys, claimed through a `RunnerQuota`."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.store = Store.in_memory(self.clock, WATCHES)
        self.turns = RunnerQuota(WORKERS, lambda _: 1.0, self.clock.monotonic)
        self.ready: list[QueueClaim] = []

    def due(self, kind: str, count: int) -> None:
        for number in range(count):
            self.clock.advance(1)
            self.store.write(lambda tx, number=number: queue.enqueue(tx, Ref(kind, f"{kind}-{number}", "default")))

    def take(self, limit: int = WORKERS) -> list[str]:
        taken = self.store.write(lambda tx: self.turns.claim(tx, limit, self.ready, queue.Lease(self.clock.token)))
        self.ready += taken
        return [claim.ref.kind for claim in taken]

    def begun(self) -> ExitStack:
        """Mark the claimed keys as running until the returned stack is closed."""
        stack = ExitStack()
        for claim in self.ready:
            stack.enter_context(self.turns.track(claim))
        self.ready = []
        return stack

    def next_due(self) -> float | None:
        with self.store.read() as tx:
            return self.turns.next_due(tx, self.ready)


@pytest.fixture
def line() -> Iterator[QuotaHarness]:
    harness = QuotaHarness()
    yield harness
    harness.store.close()


@pytest.mark.req("T27")
def test_one_kind_cannot_take_every_runner(line: QuotaHarness) -> None:
    line.due("busy", 6)
    line.due("good", 1)
    assert line.take() == ["busy", "busy", "busy", "good"]
    assert line.take() == []
    assert line.next_due() is None


@pytest.mark.req("T27")
def test_keys_that_miss_their_deadline_share_half_of_the_runners(line: QuotaHarness) -> None:
    """Other keys of the same kinds are not limited."""
    for kind in ("a", "b"):
        line.due(kind, 2)
        for number in range(2):
            line.turns.record_missed_deadline(Ref(kind, f"{kind}-{number}", "default"))
    line.due("good", 2)
    line.store.write(lambda tx: queue.enqueue(tx, Ref("b", "b-well", "default")))
    line.turns.clear_missed_deadline(Ref("b", "b-well", "default"))
    assert line.take() == ["a", "a", "good", "good"]
    assert line.next_due() is not None
    line.ready = line.ready[:2]
    assert line.take(2) == ["b"]
    line.turns.clear_missed_deadline(Ref("b", "b-1", "default"))
    assert line.take(2) == ["b"]
    assert [claim.ref.name for claim in line.ready] == ["a-0", "a-1", "b-well", "b-1"]


@pytest.mark.req("T27")
def test_long_running_reconciles_free_their_runners_for_other_kinds(line: QuotaHarness) -> None:
    line.due("a", 6)
    line.due("b", 6)
    assert line.take() == ["a", "a", "a", "b"]
    with line.begun():
        assert line.turns.long_running() == ()
        line.clock.advance(LONG_SECONDS)
        assert [ref.kind for ref in line.turns.long_running()] == ["a", "a", "a", "b"]
        line.due("good", 2)
        assert line.take() == ["good", "good"]
        assert line.next_due() is None


def test_running_reconciles_count_against_the_quota(line: QuotaHarness) -> None:
    line.due("busy", 5)
    assert line.take(2) == ["busy", "busy"]
    first, second = line.ready
    line.ready = []
    with line.turns.track(first), line.turns.track(second):
        assert line.take() == ["busy"]
    line.ready = []
    assert line.take() == ["busy", "busy"]


def spinning(reconciles: list[str], settles_after: int) -> Any:
    class SpinSpec(Spec):
        size: int = 1

    @resource_manager("spin", spec=SpinSpec)
    def reconcile(ctx: Any, _resource: Any) -> Result:
        reconciles.append("pass")
        if len(reconciles) > settles_after:
            return ctx.settled(conditions=[condition_true("Ready", "Fine")])
        return ctx.requeue()

    return reconcile


@pytest.mark.req("T22", "T55")
def test_spinning_key_is_throttled_and_reported_once() -> None:
    reconciles: list[str] = []
    with Trial(spinning(reconciles, settles_after=10_000)) as trial:
        trial.apply("s", {})
        assert trial.run() == MAX_IMMEDIATE_REQUEUES + 1
        assert trial.run_for(600) < 30
        warnings = [event for event in trial.events("s") if event.startswith("ReconcileSpinning: ")]
        assert len(warnings) == 1
        assert "check that reconcile eventually settles" in warnings[0]


def test_settling_resets_the_immediate_requeue_count() -> None:
    reconciles: list[str] = []
    with Trial(spinning(reconciles, settles_after=MAX_IMMEDIATE_REQUEUES - 1)) as trial:
        trial.apply("s", {})
        assert trial.run() == MAX_IMMEDIATE_REQUEUES
        reconciles.clear()
        trial.wake("s")
        assert trial.run() == MAX_IMMEDIATE_REQUEUES
        assert not [event for event in trial.events("s") if "Spinning" in event]


@pytest.mark.req("T39")
def test_effect_key_that_changes_on_every_reconcile_is_detected() -> None:
    class SpinSpec(Spec):
        size: int = 1

    applied: list[str] = []

    @resource_manager("spin", spec=SpinSpec)
    def reconcile(ctx: Any, _resource: Any) -> Result:
        key = f"deed:{len(applied)}"
        ctx.effects.ensure(key=key, kind="do", request={}, observe=lambda: None, apply=lambda: applied.append(key))
        return ctx.settled(conditions=[condition_true("Ready", "Fine")])

    with Trial(reconcile) as trial:
        trial.apply("s", {})
        trial.run_for(600)
        assert len(applied) < MAX_IMMEDIATE_REQUEUES + 30
        assert [event for event in trial.events("s") if "its effect keys are stable" in event]
