"""The reconcile loop against a real store: atomic commits, reruns, failures and conflicts."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import structlog

from rmctl.controllers.fleet.changes import Release, Reserve, SetCapacity
from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.commit import commit
from rmctl.controllers.runtime.decision import Apply, Decision, Delete, Facts
from rmctl.controllers.runtime.effect_workers import EffectWorkers
from rmctl.controllers.runtime.outcomes import Outcomes, Stopped
from rmctl.controllers.runtime.reconcile_loop import ReconcileLoop
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import Pool, PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EFFECTS_FINALIZER, Absent, Applied, Deferred, Effect, Rejected, Unknown
from rmctl.resources.records.event import LIFECYCLE_EVENTS, Event
from rmctl.store import effects, events, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.errors import ClaimLost, Conflict
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.effect_workers import try_effect
from tests.support.fake_environment import FakeClock, FrozenClock
from tests.support.queue_keys import claim_ready, lease_ready, reconcile_next

READY = PoolStatus(conditions=(condition("Ready", True, "HasCapacity"),))
START = Effect("StartJob", "start/1/1", "agents", {"x": 1}, target="n")


class Scripted:
    """A controller whose decision is set by the test."""

    kind = "pool"

    def __init__(self) -> None:
        self.decision: Callable[[Pool, Facts], Decision] = lambda _r, _f: Decision(READY)
        self.seen: list[Facts] = []

    def observe(self, resource: Pool, reader: FleetReader) -> None:
        return None

    def decide(self, resource: Pool, view: None, facts: Facts) -> Decision:
        self.seen.append(facts)
        return self.decision(resource, facts)


class Driver:
    """A scripted provider that records each call, and the effect's stored state at the time of each apply."""

    provider = "agents"
    creates = frozenset({"StartJob"})

    def __init__(self, store: Store) -> None:
        self.store = store
        self.observed: object = Absent()
        self.applied: object = Applied("i-1")
        self.calls: list[str] = []
        self.states: list[str] = []

    def observe(self, effect, reader):
        self.calls.append("observe")
        return self._respond(self.observed)

    def apply(self, effect):
        self.calls.append("apply")
        with self.store.read() as tx:
            self.states.append(effects.find(tx, effect.uid, effect.key).state)
        return self._respond(self.applied)

    def _respond(self, response):
        if isinstance(response, Exception):
            raise response
        return response


@pytest.fixture
def world(tmp_path: Path):
    clock = FakeClock()
    store = Store.open(tmp_path, clock, WATCHES)
    fleet = Fleet(store)
    fleet.hydrate()
    controller = Scripted()
    loop = ReconcileLoop(store, FleetDomain(fleet, clock), clock, {"pool": controller}, started_at=1000.0)
    driver = Driver(store)
    workers = EffectWorkers(store, FleetDomain(fleet, clock), clock, driver, started_at=1000.0)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    yield SimpleNamespace(
        clock=clock, store=store, fleet=fleet, controller=controller, loop=loop, driver=driver, workers=workers
    )
    store.close()


def claim(world):
    """Claims a key with a lease, as the runtime does for custom kinds."""
    return world.store.write(lambda tx: lease_ready(tx, limit=1))


def run(world) -> None:
    """Reconciles the key once. The key must be ready."""
    assert reconcile_next(world.store, world.loop)


def attempt(world) -> None:
    """Attempts the ready effect once."""
    (held,) = world.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=world.clock.token))
    try_effect(world.workers, held)


def pool(world):
    with world.store.read() as tx:
        return resources.find(tx, POOL)


def row(world):
    with world.store.read() as tx:
        rows = queue.list_all(tx)
    return rows[0] if rows else None


def effect(world):
    uid = pool(world).uid
    with world.store.read() as tx:
        return effects.find(tx, uid, "start/1/1")


def event_types(world) -> list[str]:
    with world.store.read() as tx:
        return [event.type for event in events.list_for(tx, POOL, without=LIFECYCLE_EVENTS)]


@pytest.mark.req("CM2")
def test_ten_enqueues_cause_one_reconcile(world) -> None:
    for _ in range(10):
        world.store.write(lambda tx: queue.enqueue(tx, POOL))
    run(world)
    assert (len(world.controller.seen), row(world)) == (1, None)


@pytest.mark.req("T52")
def test_a_decision_is_stored_in_one_commit(world) -> None:
    world.store.write(lambda tx: ledger.set_capacity(tx, "n", "local", {"vcpu": (1000, 1000)}))
    uid = pool(world).uid
    claimed = Allocation("a", uid, Ref("job", "b.primary.w", "default"), "i", "local", "n", 1000)
    child = Ref("template", "t", "default")
    world.controller.decision = lambda _r, _f: Decision(
        READY,
        children=(Apply(child, {"images": ["x"]}),),
        ledger_changes=(Reserve(claimed),),
        effects=(START,),
        events=(Event("JobUpdated", "hello"),),
    )
    before = world.store.writer.commits
    run(world)
    assert world.store.writer.commits - before == 1
    with world.store.read() as tx:
        assert resources.find(tx, child).owner == uid
        assert ledger.list_allocations(tx) == (claimed,)
    assert (effect(world).state, event_types(world), pool(world).status.observed_generation) == (
        "pending",
        ["JobUpdated"],
        1,
    )
    assert pool(world).finalizers == (EFFECTS_FINALIZER,)


def test_a_failed_capacity_guard_stores_nothing_and_excludes_the_node(world) -> None:
    claimed = Allocation("a", "u", Ref("job", "b.primary.w", "default"), "i", "local", "n", 1000)

    def decide(_resource, facts):
        if facts.excluded:
            return Decision(PoolStatus(conditions=(condition("Ready", False, "NoFit", facts.excluded["n"]),)))
        return Decision(READY, ledger_changes=(Reserve(claimed),), effects=(START,))

    world.controller.decision = decide
    run(world)
    assert [dict(facts.excluded) for facts in world.controller.seen] == [{}, {"n": "n does not have enough free vcpu"}]
    assert (effect(world), pool(world).status.conditions[0].message) == (None, "n does not have enough free vcpu")
    assert world.fleet.view.claim("a") is None


@pytest.mark.req("P124", "P126", "P17")
@pytest.mark.parametrize("max_attempts", [1, 3, 5])
def test_after_max_attempts_the_conflicts_are_reported_and_the_key_is_requeued(world, max_attempts: int) -> None:
    world.fleet.scheduling = Scheduling(max_attempts=max_attempts)
    names = iter("abcdefg")

    def decide(_resource, facts):
        if facts.conflicts:
            message = f"{facts.conflicts}: {list(facts.excluded)}"
            return Decision(PoolStatus(conditions=(condition("Ready", False, "NoFit", message),)), requeue_after=0.0)
        node = next(names)
        claimed = Allocation(node, "u", Ref("job", "b.primary.w", "default"), "i", "local", node, 1000)
        return Decision(READY, ledger_changes=(Reserve(claimed),))

    world.controller.decision = decide
    run(world)
    assert pool(world).status.conditions[0].message == f"{max_attempts}: {list('abcdefg')[:max_attempts]}"
    assert (len(world.controller.seen), row(world).available_at, row(world).errors) == (max_attempts + 1, 1000.0, 0)


def test_a_controller_that_ignores_conflicts_is_requeued_immediately(world) -> None:
    claimed = Allocation("a", "u", Ref("job", "b.primary.w", "default"), "i", "local", "n", 1000)
    world.controller.decision = lambda _r, _f: Decision(READY, ledger_changes=(Reserve(claimed),))
    run(world)
    assert (len(world.controller.seen), row(world).available_at, row(world).errors) == (4, 1000.0, 0)


@pytest.mark.req("T7")
def test_a_decision_based_on_a_stale_spec_is_rejected(world) -> None:
    (held,) = claim(world)
    stale = pool(world)
    world.store.write(lambda tx: resources.replace(tx, pool(world), document=a_pool(maxRestartsPerHour=1)))
    decision = Decision(READY, effects=(START,))
    with pytest.raises(Conflict, match="changed since you read it"):
        world.store.write(partial(commit, claim=held, resource=stale, decision=decision))
    assert (pool(world).generation, pool(world).status.observed_generation, effect(world)) == (2, 0, None)
    world.store.write(partial(queue.rerun, claim=held, delay=0.0))
    run(world)
    assert pool(world).status.observed_generation == 2


@pytest.mark.req("T9")
def test_an_omitted_status_is_unchanged_and_none_resets_it(world) -> None:
    """In both cases, the conditions are preserved and the observed generation is updated."""
    known = PoolStatus(node_count=3, conditions=(condition("Ready", True, "HasCapacity", "fine"),))
    decisions = iter([Decision(known), Decision(), Decision(None)])
    world.controller.decision = lambda _r, _f: next(decisions)
    stored = []
    for ceiling in (1, 2, 3):
        world.store.write(
            lambda tx, ceiling=ceiling: resources.replace(tx, pool(world), document=a_pool(maxRestartsPerHour=ceiling))
        )
        run(world)
        status = pool(world).status
        stored.append((status.node_count, status.observed_generation, [entry.reason for entry in status.conditions]))
    assert stored == [(3, 2, ["HasCapacity"]), (3, 3, ["HasCapacity"]), (0, 4, ["HasCapacity"])]


@pytest.mark.req("T21")
def test_an_enqueue_during_a_reconcile_is_not_lost(world) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, enqueue=(POOL,))
    run(world)
    assert row(world).available_at == 1000.0


@pytest.mark.req("T19", "T37")
def test_a_reconcile_with_an_expired_claim_writes_nothing(world) -> None:
    """It cannot record new effects either."""
    (held,) = claim(world)
    resource = pool(world)
    world.clock.time += 120.0
    decision = Decision(READY, effects=(START,), events=(Event("JobUpdated", "x"),))
    with pytest.raises(ClaimLost):
        world.store.write(partial(commit, claim=held, resource=resource, decision=decision))
    assert (effect(world), event_types(world), pool(world).status.conditions) == (None, [], ())


@pytest.mark.req("T19")
def test_a_failure_after_the_claim_expired_is_not_recorded(world) -> None:
    """The next worker to claim the key records the error and schedules the retry."""

    def fail(_fields) -> str:
        world.clock.time += 120.0
        raise RuntimeError("broken, and late")

    (held,) = claim(world)
    before = row(world)
    Outcomes(world.clock, RetryingWriter(world.store, world.clock)).run(held, fail)
    assert (row(world), event_types(world)) == (before, [])
    assert (claim(world), row(world).errors) == ([], 1)


@pytest.mark.req("T23")
@pytest.mark.parametrize("leased", [False, True])
@pytest.mark.parametrize(
    ("error", "errors", "reported"), [(RuntimeError("broken"), 1, ["ReconcileFailed"]), (Stopped(), 0, [])]
)
def test_an_error_ends_the_claim_in_the_same_way_with_and_without_a_lease(world, leased, error, errors, reported):
    def reconcile(_fields) -> str:
        raise error

    outcomes = Outcomes(world.clock, RetryingWriter(world.store, world.clock))
    if leased:
        outcomes.run(claim(world)[0], reconcile)
    else:
        world.store.write(lambda tx: outcomes.run(claim_ready(tx)[0], reconcile, tx))
    assert (row(world).errors, row(world).expires_at, event_types(world)) == (errors, None, reported)


@pytest.mark.req("T8", "T23")
@pytest.mark.parametrize(
    "decision",
    [
        Decision(PoolStatus(conditions=(condition("Ready", True, "A"), condition("Ready", True, "B")))),
        Decision(PoolStatus(conditions=(condition("Ready", True, "A", "x" * (1024 * 1024)),))),
        Decision(READY, events=(Event("JobUpdated", "x", payload={"x": "y" * (64 * 1024)}),)),
        Decision(READY, effects=(START, Effect("StopJob", START.key, "agents", {}))),
    ],
    ids=["a condition twice", "an oversized status", "an oversized event", "one key for two effects"],
)
def test_an_invalid_decision_fails_the_reconcile_and_stores_nothing(world, decision) -> None:
    before = pool(world)
    for expected in (1, 2):
        world.controller.decision = lambda _r, _f: decision
        world.clock.time = row(world).available_at
        run(world)
        assert (row(world).errors, effect(world)) == (expected, None)
    (ready,) = pool(world).status.conditions
    assert (before.status.conditions, ready.reason, event_types(world)) == ((), "ReconcileFailed", ["ReconcileFailed"])
    world.controller.decision = lambda _r, _f: Decision(READY, requeue_after=5.0)
    world.clock.time = row(world).available_at
    run(world)
    assert row(world).errors == 0


@pytest.mark.req("T23")
def test_a_stopped_loop_leaves_ready_keys_in_the_queue(world) -> None:
    world.store.write(lambda tx: queue.remove(tx, POOL))
    world.loop.start()
    world.loop.stop()
    world.store.write(lambda tx: resources.create(tx, Ref("pool", "other"), a_pool()))
    with world.store.read() as tx:
        rows = {(entry.name, entry.errors, entry.expires_at, entry.available_at) for entry in queue.list_all(tx)}
    assert (rows, world.controller.seen) == ({("other", 0, None, 1000.0)}, [])


@pytest.mark.req("T23", "T55")
def test_a_failing_reconcile_backs_off_and_records_one_event(world) -> None:
    def fail(_resource, _facts):
        raise RuntimeError("broken")

    world.controller.decision = fail
    for expected in (1, 2, 3):
        run(world)
        assert row(world).errors == expected
        world.clock.time = row(world).available_at
    with world.store.read() as tx:
        assert [(e.type, e.count) for e in events.list_for(tx, POOL, without=LIFECYCLE_EVENTS)] == [
            ("ReconcileFailed", 3)
        ]


@pytest.mark.req("CM4")
def test_requeue_after_is_honored(world) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, requeue_after=30.0)
    run(world)
    assert row(world).available_at == 1030.0


def test_keys_enqueued_by_a_reconcile_run_in_the_same_commit(world) -> None:
    """This includes the reconciled key itself. The per-transaction limit still applies."""
    others = [Ref("pool", name) for name in "abc"]
    world.controller.decision = lambda pool, _f: Decision(READY, enqueue=others if pool.ref == POOL else ())
    world.store.write(lambda tx: [resources.create(tx, ref, a_pool()) for ref in others])
    world.store.write(lambda tx: [queue.remove(tx, ref) for ref in (POOL, *others)])
    loop = ReconcileLoop(
        world.store,
        FleetDomain(world.fleet, FrozenClock()),
        FrozenClock(),
        {"pool": world.controller},
        max_per_tx=3,
        started_at=1000.0,
    )
    world.store.add_commit_hook(loop)
    before = world.store.writer.commits
    world.store.write(lambda tx: queue.enqueue(tx, POOL))
    assert (len(world.controller.seen), row(world).name, world.store.writer.commits - before) == (3, "c", 1)
    world.store.write(lambda tx: None)
    assert (len(world.controller.seen), row(world)) == (4, None)


def test_applying_a_child_removes_only_previously_applied_fields(world) -> None:
    child = Ref("template", "t", "default")
    decisions = iter(
        [
            Decision(READY, children=(Apply(child, {"images": ["a"], "image": "i"}, initial={"workingDir": "x"}),)),
            Decision(READY, children=(Apply(child, {"images": ["a"]}, initial={"workingDir": "y"}),)),
            Decision(READY, children=(Delete(child),)),
        ]
    )
    world.controller.decision = lambda _r, _f: next(decisions)

    def document():
        with world.store.read() as tx:
            template = resources.find(tx, child)
            return None if template is None else template.document

    documents = []
    for _ in range(3):
        world.store.write(lambda tx: queue.remove(tx, child))
        world.store.write(lambda tx: queue.enqueue(tx, POOL))
        run(world)
        documents.append(document())
    assert documents == [{"images": ["a"], "image": "i", "workingDir": "x"}, {"images": ["a"], "workingDir": "x"}, None]


def test_capacity_changes_and_releases_update_the_fleet_view_on_commit(world) -> None:
    world.store.write(lambda tx: resources.create(tx, Ref("node", "n"), {"pool": "local"}))
    world.store.write(lambda tx: queue.remove(tx, Ref("node", "n")))
    claimed = Allocation("a", "u", Ref("job", "b.primary.w", "default"), "i", "local", "n", 400)
    decisions = iter(
        [
            Decision(
                READY, changes=(SetCapacity("n", "local", {"vcpu": (1000, 1000)}),), ledger_changes=(Reserve(claimed),)
            ),
            Decision(READY, ledger_changes=(Release("a"),)),
        ]
    )
    world.controller.decision = lambda _r, _f: next(decisions)
    free = []
    for _ in range(2):
        world.store.write(lambda tx: queue.enqueue(tx, POOL))
        run(world)
        free.append(world.fleet.view.node("n").free.capacity_milli)
    rebuilt = Fleet(world.store)
    rebuilt.hydrate()
    assert (free, world.fleet.view == rebuilt.view) == ([600, 1000], True)


@pytest.mark.req("T30", "T33", "CF1")
def test_the_first_attempt_follows_a_durable_record_and_skips_observe(world) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    attempt(world)
    assert (world.driver.calls, world.driver.states, effect(world).state) == (["apply"], ["pending"], "applied")
    assert row(world).name == "local"


@pytest.mark.req("T33", "T34", "CF3")
@pytest.mark.parametrize(
    ("observed", "calls", "state", "event"),
    [
        (Applied("i-9"), ["observe"], "applied", "EffectRecovered"),
        (Absent(), ["observe", "apply"], "applied", None),
        (Unknown("silent"), ["observe"], "indeterminate", "EffectIndeterminate"),
    ],
)
def test_a_later_attempt_observes_first(world, observed, calls, state, event) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    world.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=world.clock.token))
    world.clock.time += effects.LEASE_SECONDS
    world.driver.observed = observed
    attempt(world)
    assert (world.driver.calls, effect(world).state) == (calls, state)
    assert (event in event_types(world)) is (event is not None)


@pytest.mark.req("T34", "CF5")
def test_a_failed_observation_leaves_the_effect_pending(world) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    world.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=world.clock.token))
    world.clock.time += effects.LEASE_SECONDS
    world.driver.observed = RuntimeError("no answer")
    attempt(world)
    assert (world.driver.calls, effect(world).state, event_types(world)) == (
        ["observe"],
        "pending",
        ["EffectObserveFailed"],
    )


def test_an_observation_holds_no_snapshot_while_it_waits_for_its_provider(world) -> None:
    """A provider call can take many seconds, and an open snapshot prevents the store from truncating its WAL."""

    class Slow(Driver):
        def observe(self, effect, reader):
            late = Ref("pool", "late")
            self.store.write(lambda tx: resources.create(tx, late, a_pool()))  # during the provider call
            return Applied("i-9") if reader.find(late) is not None else Unknown("the snapshot is from before the call")

    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    world.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=world.clock.token))
    world.clock.time += effects.LEASE_SECONDS
    (held,) = world.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=world.clock.token))
    workers = EffectWorkers(
        world.store, FleetDomain(world.fleet, world.clock), world.clock, Slow(world.store), started_at=1000.0
    )
    try_effect(workers, held)
    assert (effect(world).state, effect(world).error) == ("applied", None)


@pytest.mark.req("T35")
@pytest.mark.parametrize(
    ("answer", "state", "message"),
    [
        (Rejected("full", "JOB_REJECTED_NO_CAPACITY"), "rejected", "full"),
        (Deferred("throttled", 9.0), "pending", "throttled"),
        (Unknown("timed out"), "indeterminate", "timed out"),
        (RuntimeError("boom"), "indeterminate", "RuntimeError: boom"),
    ],
)
def test_the_result_or_exception_of_apply_is_stored(world, answer, state, message) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    world.driver.applied = answer
    attempt(world)
    assert (effect(world).state, effect(world).error) == (state, message)


@pytest.mark.req("T37")
def test_an_effect_that_outlives_its_claim_is_recovered_by_the_next_worker(world) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    (late,) = world.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=world.clock.token))
    apply = world.driver.apply

    def apply_slowly(record):
        world.clock.time += effects.LEASE_SECONDS
        return apply(record)

    world.driver.apply = apply_slowly
    try_effect(world.workers, late)
    assert (effect(world).state, effect(world).external_ref) == ("pending", None)
    world.driver.observed = Applied("i-1")
    attempt(world)
    assert (world.driver.calls, effect(world).state, effect(world).external_ref) == (
        ["apply", "observe"],
        "applied",
        "i-1",
    )


@pytest.mark.parametrize(("stalled_seconds", "calls"), [(100, ["apply"]), (115, []), (125, [])])
def test_a_stalled_worker_applies_nothing_if_another_could_take_over_its_claim(world, stalled_seconds, calls) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    (claim,) = world.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=world.clock.token))
    world.clock.time += stalled_seconds
    try_effect(world.workers, claim)
    assert world.driver.calls == calls
    world.clock.time += effects.LEASE_SECONDS
    if not calls:
        attempt(world)
    assert (world.driver.calls.count("apply"), effect(world).state) == (1, "applied")


@pytest.mark.req("T39")
def test_independent_effects_of_one_decision_have_a_record_each(world) -> None:
    """A built-in controller's effects are claimed, attempted and completed separately."""
    other = Effect("StartJob", "start/1/2", "agents", {"x": 2}, target="m")
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START, other))
    run(world)
    first, second = world.store.write(lambda tx: effects.claim(tx, "agents", limit=2, token=world.clock.token))
    try_effect(world.workers, first)
    world.driver.applied = Deferred("throttled", 9.0)
    try_effect(world.workers, second)
    with world.store.read() as tx:
        states = {record.key: (record.state, record.attempts) for record in effects.list_of(tx, pool(world).uid)}
    assert states == {"start/1/1": ("applied", 1), "start/1/2": ("pending", 1)}


@pytest.mark.req("T33", "T36", "CF4")
def test_a_completed_effect_is_not_applied_again(world) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    attempt(world)
    run(world)
    world.clock.time += 1000
    assert world.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=world.clock.token)) == ()
    assert (world.driver.calls, effect(world).external_ref) == (["apply"], "i-1")


def test_an_unstarted_effect_is_cancelled_when_its_owner_is_deleted(world) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    world.store.write(lambda tx: resources.request_deletion(tx, pool(world)))
    attempt(world)
    with world.store.read() as tx:
        (record,) = effects.list_all(tx)
    assert (record.state, record.code, world.driver.calls) == ("rejected", "cancelled", [])
    run(world)
    assert pool(world) is None


def test_the_loop_reconciles_all_ready_keys_and_stops(world) -> None:
    for name in "abcdef":
        world.store.write(lambda tx, name=name: resources.create(tx, Ref("pool", name), a_pool()))
    world.loop.start()
    done = world.clock.signal()
    world.store.subscribe(lambda _notes: done.set())
    while row(world) is not None:
        done.wait(0.05)
        done.clear()
    world.loop.stop()
    with world.store.read() as tx:
        assert {p.status.observed_generation for p in resources.list_all(tx, "pool")} == {1}


@pytest.mark.req("T18", "T55")
@pytest.mark.usefixtures("debug_logging")
def test_every_reconcile_logs_one_line_with_its_outcome(world) -> None:
    """Covers the outcomes settled, requeued (with its reason), failed and gone."""

    def fail(_resource, _facts):
        raise RuntimeError("broken")

    waiting = PoolStatus(conditions=(condition("Ready", False, "NoNodes"),))
    steps = [lambda _r, _f: Decision(READY), lambda _r, _f: Decision(waiting, requeue_after=30.0), fail]
    with structlog.testing.capture_logs() as lines:
        for world.controller.decision in steps:
            world.store.write(lambda tx: queue.enqueue(tx, POOL))
            run(world)
            world.clock.time += 100.0
        world.store.write(lambda tx: resources.drop_finalizers(tx, pool(world)))
        world.store.write(lambda tx: queue.enqueue(tx, POOL))
        run(world)
    entries = [line for line in lines if line["event"] == "pass"]
    assert [line for line in lines if "token-" in repr(line)] == []
    common = [{line.pop("kind"), line.pop("project"), line.pop("name")} for line in entries]
    assert (common, len({line.pop("pass_id") for line in entries})) == ([{"pool", "", "local"}] * 4, 4)
    assert [line.pop("log_level") for line in entries] == ["debug", "debug", "info", "debug"]
    assert all(line.pop("seconds") >= 0.0 for line in entries)
    assert entries == [
        {"event": "pass", "outcome": "settled", "generation": 1},
        {"event": "pass", "outcome": "requeued", "generation": 1, "requeue_after": 30.0, "reason": "NoNodes"},
        {"event": "pass", "outcome": "failed", "generation": 1, "reason": "RuntimeError"},
        {"event": "pass", "outcome": "gone"},
    ]


@pytest.mark.parametrize(("answer", "level"), [(Applied("i-1"), "debug"), (Rejected("no capacity"), "info")])
@pytest.mark.usefixtures("debug_logging")
def test_only_failed_effects_are_logged_at_info_level(world, answer, level) -> None:
    world.controller.decision = lambda _r, _f: Decision(READY, effects=(START,))
    run(world)
    world.driver.applied = answer
    with structlog.testing.capture_logs() as lines:
        attempt(world)
    assert [line["log_level"] for line in lines if line["event"] == "effect"] == [level]


def test_the_reader_and_the_facts_have_the_same_time_in_whole_milliseconds(world) -> None:
    observed = []
    world.controller.observe = lambda _resource, reader: observed.append(reader.now)
    world.clock.time = 2_000_000_000.0006
    run(world)
    assert observed == [world.controller.seen[0].now] == [2_000_000_000.001]


def test_a_timer_within_the_current_millisecond_fires_when_it_is_due_by_the_rounded_time(world) -> None:
    world.clock.time = 2_000_000_000.0
    deadline = world.clock.time + 0.000_01
    world.controller.decision = lambda _resource, facts: Decision(READY, requeue_after=deadline - facts.now)
    run(world)
    world.clock.time = row(world).available_at
    run(world)
    assert world.controller.seen[-1].now >= deadline
