"""Runner quotas: a kind whose reconciles hang cannot starve other kinds, and a spinning key is throttled."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from rmctl import Result, Spec, Unknown, condition_true, resource_manager
from rmctl.api.http.explain.why import build_report
from rmctl.controllers.definitions.server.fairness import LONG_SECONDS, MAX_IMMEDIATE_REQUEUES, RunnerQuota
from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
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


class RoleSpec(Spec):
    size: int = 1


def roles(trouble: str) -> Trial:
    """A settled resource named `good`, and 15 others that are ready again after a reconcile that ended in `trouble`."""

    def reconcile(ctx: Any, resource: Any) -> Result:
        if resource.key == "good":
            return ctx.settled(finalizers=["role/drop"]) if resource.spec.size else ctx.requeue()
        if trouble == "error":
            raise ConnectionError
        if trouble == "effect":
            ctx.effects.ensure(key="k", kind="do", request={}, observe=lambda: Unknown("?"), apply=lambda: Unknown("?"))
        return ctx.requeue_after(30)

    trial = Trial(resource_manager("role", spec=RoleSpec)(reconcile))
    for key in ("good", *(f"bad-{number}" for number in range(15))):
        trial.apply(key, {})
    trial.run()
    trial.clock.advance(60)
    return trial


def occupy(trial: Trial, running: ExitStack) -> list[str]:
    """Claim every key that the quota allows, as reconciles that never finish."""
    names = []
    while claims := trial._store.write(lambda tx: trial._reconciler.claim_keys(tx, 1)):
        running.enter_context(trial._reconciler._quota.track(claims[0]))
        names.append(claims[0].ref.name.partition("-")[0])
    return names


@pytest.mark.req("T27")
@pytest.mark.parametrize("trouble", ["error", "effect"])
def test_retries_leave_a_runner_for_the_rest_of_their_kind(trouble: str) -> None:
    with roles(trouble) as trial, ExitStack() as running:
        for number in range(15):
            trial.wake(f"bad-{number}")
        assert occupy(trial, running) == ["bad", "bad"]
        trial.wake("good")
        assert occupy(trial, running) == ["good"]


@pytest.mark.req("T27")
@pytest.mark.parametrize("trouble", ["error", "effect", "timer"])
@pytest.mark.parametrize("change", [lambda trial: trial.apply("good", {"size": 2}), lambda trial: trial.delete("good")])
def test_a_change_goes_before_retries_and_timers(trouble: str, change: Any) -> None:
    with roles(trouble) as trial, ExitStack() as running:
        change(trial)
        assert occupy(trial, running) == ["good", "bad", "bad"]


def test_a_change_stays_first_while_it_requeues_immediately() -> None:
    with roles("timer") as trial, ExitStack() as running:
        trial.apply("good", {"size": 0})
        trial.run(passes=3)
        assert occupy(trial, running) == ["good", "bad", "bad"]


def test_a_change_during_a_failing_reconcile_is_not_a_retry() -> None:
    with roles("error") as trial, ExitStack() as running:
        (claim,) = trial._store.write(lambda tx: trial._reconciler.claim_keys(tx, 1))
        trial.apply(claim.ref.name, {"size": 2})
        trial._reconciler.run(claim)
        trial.clock.advance(queue.MIN_RETRY_SECONDS)
        assert occupy(trial, running) == ["bad", "bad", "bad"]


@pytest.mark.req("T27")
def test_a_change_waits_only_briefly_for_hanging_reconciles_and_why_says_so() -> None:
    def why() -> str:
        with trial._store.read() as tx:
            return build_report(tx, resources.get(tx, trial._ref("good"))).headline.partition("last change. ")[2]

    with roles("timer") as trial, ExitStack() as running:
        assert occupy(trial, running) == ["bad", "bad", "bad"]
        trial.apply("good", {"size": 2})
        assert (occupy(trial, running), why()) == ([], "")
        trial.clock.advance(LONG_SECONDS)
        assert why() == (
            "It has been waiting 5s for a worker (definitions.workers): 3 reconciles of custom kinds are running."
        )
        assert occupy(trial, running) == ["good"]
        trial.clock.advance(2)
        assert why() == "Its reconcile has been running for 2s."


def test_hanging_changes_leave_runners_for_other_kinds() -> None:
    with roles("timer") as trial, ExitStack() as running:
        for number in range(15):
            trial.apply(f"bad-{number}", {"size": 2})
        counts = []
        for _ in range(3):
            counts.append(len(occupy(trial, running)))
            trial.clock.advance(LONG_SECONDS)
        assert counts == [3, 3, 0]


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
