"""Commands to agents await their responses without occupying a worker each."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.effect_workers import MAX_RESPONSE_SECONDS, EffectWorkers
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Absent, Applied, ApplyResult, Effect, EffectRecord, Unknown
from rmctl.store import effects, resources
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FrozenClock

COMMANDS = 20


class WriterOnlyClock(FrozenClock):
    """A frozen clock that spawns only the writer thread."""

    def spawn(self, name: str, target: Callable[[], None]) -> Any:
        return super().spawn(name, target) if name == "writer" else None


class PostingDriver:
    provider = "agents"
    creates = frozenset({"StartJob"})
    safe: ClassVar[dict[str, str]] = {"StartJob": "token"}
    timeout_seconds = 20.0

    def __init__(self) -> None:
        self.posted: dict[str, Callable[[ApplyResult], None]] = {}

    def observe(self, effect: EffectRecord, reader: Any) -> Absent:
        return Absent()

    def apply(self, effect: EffectRecord) -> ApplyResult:
        raise AssertionError("unexpected blocking call to apply")

    def post(self, effect: EffectRecord, on_response: Callable[[ApplyResult], None]) -> ApplyResult | None:
        self.posted[effect.key] = on_response
        return None

    def time_out(self, effect: EffectRecord) -> ApplyResult:
        return Unknown("late")


class Harness:
    def __init__(self, directory: Path) -> None:
        self.clock, self.driver = WriterOnlyClock(), PostingDriver()
        self.store = Store.open(directory, self.clock, WATCHES)
        fleet = Fleet(self.store)
        fleet.hydrate()
        self.workers = EffectWorkers(
            self.store, FleetDomain(fleet, self.clock), self.clock, self.driver, workers=1, started_at=1000.0
        )
        self.workers.start()
        self.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
        self.store.write(self._record_commands)
        self.workers._work()

    def _record_commands(self, tx: Any) -> None:
        owner = resources.get(tx, POOL)
        for number in range(COMMANDS):
            effects.record(tx, owner, Effect("StartJob", f"start/{number}", "agents", {}, target="n"))

    def respond(self, number: int) -> None:
        self.driver.posted[f"start/{number}"](Applied("i"))

    def states(self) -> dict[str, int]:
        """Stores all pending results, and returns the number of commands in each state."""
        self.workers._time_out_overdue()
        self.workers._store_all(self.workers._drain_results())
        with self.store.read() as tx:
            states = [record.state for record in effects.list_of(tx, resources.get(tx, Ref("pool", "local")).uid)]
        return {state: states.count(state) for state in sorted(set(states))}


@pytest.fixture
def post(tmp_path: Path) -> Iterator[Harness]:
    harness = Harness(tmp_path)
    yield harness
    harness.store.close()


def test_one_worker_handles_many_in_flight_commands(post: Harness) -> None:
    assert len(post.driver.posted) == COMMANDS
    for number in range(COMMANDS):
        post.respond(number)
    assert post.states() == {"applied": COMMANDS}


def test_a_command_times_out_when_its_target_stops_responding(post: Harness) -> None:
    post.clock.time += 15.0
    post.respond(0)
    post.clock.time += 15.0
    assert post.states() == {"applied": 1, "pending": COMMANDS - 1}
    post.clock.time += 6.0
    assert post.states() == {"applied": 1, "indeterminate": COMMANDS - 1}
    post.respond(1)
    assert post.states() == {"applied": 1, "indeterminate": COMMANDS - 1}


def test_a_command_eventually_times_out_even_if_others_get_responses(post: Harness) -> None:
    for number in range(5):
        post.clock.time += MAX_RESPONSE_SECONDS / 5
        post.respond(number)
    assert post.states() == {"applied": 5, "indeterminate": COMMANDS - 5}
