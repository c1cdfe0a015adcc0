"""Under random events, a spare pool never exceeds its target and never terminates a node that has run a job."""

from __future__ import annotations

from random import Random

import pytest

from rmctl.controllers.fleet.changes import RequestDrain, RequireUnconsumed
from rmctl.controllers.runtime.decision import Decision
from tests.support.decisions import drains_of, machines_of, spares_of
from tests.support.sampling import share
from tests.support.spare_stage import SpareStage

pytestmark = pytest.mark.slow

SEEDS = range(share(300))
STEPS = 60
QUIET_SECONDS = 600.0


class Events:
    """Random spare pool events. The caller reconciles after each one."""

    def __init__(self, seed: int) -> None:
        self.draw = Random(seed)
        self.stage = SpareStage({"targetCount": self.draw.randrange(5)}, tier={"maxNodes": self.draw.choice((3, 20))})
        self.stage.images = frozenset({"a", "b"})

    def step(self) -> None:
        nodes = sorted(self.stage.nodes)
        event = self.draw.choice((self.target, self.boot, self.boot, self.take, self.leave, self.cordon, self.end))
        if event == self.target or nodes:
            event(self.draw.choice(nodes) if nodes else "")
        self.stage.now += self.draw.choice((0.1, 5, 70))

    def target(self, _name: str) -> None:
        self.stage.spec = {"targetCount": self.draw.randrange(6)}

    def boot(self, name: str) -> None:
        if self.stage.nodes[name].status.phase == "prospective":
            self.stage.boot(name, *self.draw.sample(["a", "b", "c"], self.draw.randrange(4)))

    def take(self, name: str) -> None:
        if not self.stage.closed.get(name):
            self.stage.take(name)

    def leave(self, name: str) -> None:
        self.stage.claimed.discard(name)

    def cordon(self, name: str) -> None:
        blocks = self.stage.closed.setdefault(name, set())
        blocks ^= {"cordoned"}

    def end(self, name: str) -> None:
        """Remove a machine, as after a rejected launch, a reclaim or a completed drain."""
        if name not in self.stage.claimed:
            self.stage.remove(name)


def usable(stage: SpareStage) -> list[str]:
    """Return the unused spares that are schedulable."""
    return [name for name, node in stage.nodes.items() if node.is_spare and not stage.closed.get(name)]


def check(stage: SpareStage, before: set[str], decision: Decision) -> None:
    assert len(usable(stage)) <= stage.spec["targetCount"]
    assert stage.status.effective == len(usable(stage))
    drained = {drain.node for drain in drains_of(decision) if isinstance(drain, RequestDrain)}
    assert drained <= before
    assert {guard.node for guard in decision.guards if isinstance(guard, RequireUnconsumed)} == drained
    assert not (drained and machines_of(decision))
    assert len(stage.machines) <= max(stage.tier["maxNodes"], len(before))


@pytest.mark.req("F229", "F231", "F238", "F243")
@pytest.mark.parametrize("seed", SEEDS)
def test_a_pool_never_exceeds_its_target_or_terminates_a_used_spare(seed: int) -> None:
    events = Events(seed)
    stage = events.stage
    for _ in range(STEPS):
        events.step()
        before = {name for name, node in stage.nodes.items() if node.is_spare}
        check(stage, before, stage.run())
        again = stage.run()
        assert (machines_of(again), drains_of(again), spares_of(again)) == ((), (), ())


@pytest.mark.parametrize("seed", SEEDS)
def test_a_pool_converges_to_its_target_unless_the_tier_is_full(seed: int) -> None:
    events = Events(seed)
    stage = events.stage
    for _ in range(STEPS):
        events.step()
        stage.run()
    until = stage.now + QUIET_SECONDS
    while stage.now < until:
        stage.boot_all()
        stage.now += max(stage.run().requeue_after or 0, 1)
    full = len(stage.machines) >= stage.tier["maxNodes"]
    assert len(usable(stage)) == stage.spec["targetCount"] or full
    assert stage.condition_tuple()[1] == (
        "AtTarget" if len(usable(stage)) == stage.spec["targetCount"] else "Underflow"
    )
