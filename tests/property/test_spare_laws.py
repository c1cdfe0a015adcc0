"""Laws of spare pools over random events: never one too many, and never the end of one that has had a job."""

from __future__ import annotations

from random import Random

import pytest

from rmctl.controllers.fleet.changes import RequestDrain, Unconsumed
from rmctl.controllers.runtime.decision import Decision
from tests.support.decisions import drains_of, machines_of, spares_of
from tests.support.sampling import share
from tests.support.spare_stage import SpareStage

SEEDS = range(share(300))
STEPS = 60
QUIET_SECONDS = 600.0


class Events:
    """Random events in the life of a pool, each followed by a pass."""

    def __init__(self, seed: int) -> None:
        self.draw = Random(seed)
        self.on = SpareStage({"targetCount": self.draw.randrange(5)}, tier={"maxNodes": self.draw.choice((3, 20))})
        self.on.images = frozenset({"a", "b"})

    def step(self) -> None:
        nodes = sorted(self.on.nodes)
        event = self.draw.choice((self.target, self.boot, self.boot, self.take, self.leave, self.cordon, self.end))
        if event == self.target or nodes:
            event(self.draw.choice(nodes) if nodes else "")
        self.on.now += self.draw.choice((0.1, 5, 70))

    def target(self, _name: str) -> None:
        self.on.spec = {"targetCount": self.draw.randrange(6)}

    def boot(self, name: str) -> None:
        if self.on.nodes[name].status.phase == "prospective":
            self.on.boot(name, *self.draw.sample(["a", "b", "c"], self.draw.randrange(4)))

    def take(self, name: str) -> None:
        if not self.on.closed.get(name):
            self.on.take(name)

    def leave(self, name: str) -> None:
        self.on.claimed.discard(name)

    def cordon(self, name: str) -> None:
        closed = self.on.closed.setdefault(name, set())
        closed ^= {"cordoned"}

    def end(self, name: str) -> None:
        """A machine is refused, taken away, or has ended after its drain."""
        if name not in self.on.claimed:
            self.on.remove(name)


def usable(on: SpareStage) -> list[str]:
    """The nodes that could still take their first job."""
    return [name for name, node in on.nodes.items() if node.is_spare and not on.closed.get(name)]


def check(on: SpareStage, before: set[str], decision: Decision) -> None:
    assert len(usable(on)) <= on.spec["targetCount"]
    assert on.status.effective == len(usable(on))
    ended = {drain.node for drain in drains_of(decision) if isinstance(drain, RequestDrain)}
    assert ended <= before
    assert {guard.node for guard in decision.guards if isinstance(guard, Unconsumed)} == ended
    assert not (ended and machines_of(decision))
    assert len(on.machines) <= max(on.tier["maxNodes"], len(before))


@pytest.mark.req("F229", "F231", "F238", "F243")
@pytest.mark.parametrize("seed", SEEDS)
def test_a_pool_never_has_a_spare_too_many_and_never_ends_one_that_has_had_a_job(seed: int) -> None:
    events = Events(seed)
    on = events.on
    for _ in range(STEPS):
        events.step()
        before = {name for name, node in on.nodes.items() if node.is_spare}
        check(on, before, on.run())
        again = on.run()
        assert (machines_of(again), drains_of(again), spares_of(again)) == ((), (), ())


@pytest.mark.parametrize("seed", SEEDS)
def test_once_nothing_happens_any_more_the_pool_has_its_target_or_a_full_tier(seed: int) -> None:
    events = Events(seed)
    on = events.on
    for _ in range(STEPS):
        events.step()
        on.run()
    until = on.now + QUIET_SECONDS
    while on.now < until:
        on.boot_all()
        on.now += max(on.run().requeue_after or 0, 1)
    full = len(on.machines) >= on.tier["maxNodes"]
    assert len(usable(on)) == on.spec["targetCount"] or full
    assert on.said()[1] == ("AtTarget" if len(usable(on)) == on.spec["targetCount"] else "Underflow")
