"""The silence detector checks all nodes together, and enqueues only those that have missed their heartbeats."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rmctl.controllers.fleet.liveness.silence import SilenceDetector
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.clock_changes import ClockEpoch
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.store import events, nodes, queue, resources
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock


class MonotonicClock(FakeClock):
    """A fake clock whose monotonic time advances with wall time, except when the test sets the wall time."""

    elapsed = 0.0

    def monotonic(self) -> float:
        return self.elapsed

    def advance(self, seconds: float) -> None:
        self.elapsed += seconds
        self.time += seconds


class Harness(NamedTuple):
    clock: MonotonicClock
    store: Store
    detector: SilenceDetector

    def hello(self, name: str, *, silent_seconds: float = 15.0, connected: bool = True) -> None:
        """Records a node's Hello, with the heartbeat timeout that the server sent it."""
        facts = NodeFacts(
            name, "b", Inventory(4000, 4), self.clock.now(), connected=connected, silent_seconds=silent_seconds
        )
        self.store.write(partial(nodes.put_facts, facts=facts))

    def ready_keys(self) -> list[str]:
        with self.store.read() as tx:
            return [row.name for row in queue.list_all(tx) if row.available_at <= tx.now]


@pytest.fixture
def harness(tmp_path: Path):
    clock = MonotonicClock()
    store = Store.open(tmp_path, clock, WATCHES)
    for name in ("node-a", "node-b"):
        store.write(partial(resources.create, ref=Ref("node", name), document={"pool": "local"}))
    store.write(lambda tx: [queue.remove(tx, Ref("node", name)) for name in ("node-a", "node-b")])
    yield Harness(clock, store, SilenceDetector(store, clock, ClockEpoch(clock, clock.now())))
    store.close()


def test_only_the_silent_node_is_enqueued_and_only_once(harness: Harness) -> None:
    harness.hello("node-a")
    harness.hello("node-b")
    harness.clock.advance(10)
    harness.store.write(lambda tx: nodes.heartbeat(tx, "node-b"))
    harness.clock.advance(4.5)
    assert (harness.detector.enqueue_silent_nodes(), harness.ready_keys()) == ((), [])
    harness.clock.advance(1)
    assert (harness.detector.enqueue_silent_nodes(), harness.ready_keys()) == (("node-a",), ["node-a"])
    harness.clock.advance(1)
    assert harness.detector.enqueue_silent_nodes() == ()


def test_nothing_is_written_while_all_nodes_are_responding(harness: Harness) -> None:
    harness.hello("node-a")
    harness.clock.advance(14)
    with harness.store.read() as tx:
        before = queue.list_all(tx)
    harness.detector.enqueue_silent_nodes()
    with harness.store.read() as tx:
        assert queue.list_all(tx) == before == ()


def test_each_node_uses_the_timeout_it_was_sent(harness: Harness) -> None:
    """A node that an older server sent no timeout is covered by its own periodic reconciles."""
    harness.hello("node-a", silent_seconds=0.0)
    harness.hello("node-b", silent_seconds=40.0)
    harness.clock.advance(39.5)
    assert harness.detector.enqueue_silent_nodes() == ()
    harness.clock.advance(1)
    assert harness.detector.enqueue_silent_nodes() == ("node-b",)


def test_a_disconnected_node_also_times_out(harness: Harness) -> None:
    """After a server restart, every node is disconnected until its agent reconnects."""
    harness.hello("node-a")
    harness.store.write(nodes.restart_clocks)
    harness.clock.advance(15)
    assert harness.detector.enqueue_silent_nodes() == ("node-a",)


def test_a_node_without_a_resource_is_not_enqueued(harness: Harness) -> None:
    harness.hello("gone")
    harness.clock.advance(15)
    assert (harness.detector.enqueue_silent_nodes(), harness.ready_keys()) == (("gone",), [])


def test_a_forward_clock_jump_restarts_every_timeout(harness: Harness) -> None:
    harness.hello("node-a")
    harness.clock.advance(1)
    harness.detector.enqueue_silent_nodes()
    harness.clock.time += 3600.0
    assert harness.detector.enqueue_silent_nodes() == ()
    harness.clock.advance(14)
    assert harness.detector.enqueue_silent_nodes() == ()
    harness.clock.advance(1)
    assert harness.detector.enqueue_silent_nodes() == ("node-a",)


def test_a_backward_clock_jump_does_not_hide_a_silent_node(harness: Harness) -> None:
    harness.clock.advance(3600)
    harness.detector.enqueue_silent_nodes()
    harness.clock.time -= 3600.0
    harness.detector.enqueue_silent_nodes()
    harness.hello("node-a")
    harness.clock.advance(14)
    assert harness.detector.enqueue_silent_nodes() == ()
    harness.clock.advance(1)
    assert harness.detector.enqueue_silent_nodes() == ("node-a",)


@settings(max_examples=25, deadline=None)
@given(st.lists(st.tuples(st.floats(0, 20), st.sampled_from(["look", "a", "b"])), max_size=20))
def test_every_silent_node_is_detected_by_the_next_check(tmp_path_factory, steps: list[tuple[float, str]]) -> None:
    clock = MonotonicClock()
    store = Store.open(tmp_path_factory.mktemp("hearing"), clock, WATCHES)
    harness = Harness(clock, store, SilenceDetector(store, clock, ClockEpoch(clock, clock.now())))
    last_heartbeat: dict[str, float] = {}
    reported: set[str] = set()
    for seconds, step in steps:
        clock.advance(seconds)
        if step == "look":
            silent = {name for name, at in last_heartbeat.items() if at + 15.0 <= clock.now()}
            assert set(harness.detector.enqueue_silent_nodes()) == silent - reported
            reported |= silent
        else:
            harness.hello(step)
            last_heartbeat[step] = clock.now()
            reported.discard(step)
    store.close()


def test_a_clock_jump_is_recorded_as_a_pool_event(harness: Harness) -> None:
    harness.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    harness.detector.enqueue_silent_nodes()
    harness.clock.time -= 3600
    for _ in range(2):
        harness.detector.enqueue_silent_nodes()
    with harness.store.read() as tx:
        jumps = [event for event in events.list_for(tx, POOL) if event.type == "ClockChanged"]
    assert [(event.message, event.count) for event in jumps] == [("the server's clock was set back by 1h", 1)]
