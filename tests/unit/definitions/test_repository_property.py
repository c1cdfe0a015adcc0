"""Random months in a repository's life, on a simulated forge that judges every merge and every repair."""

from __future__ import annotations

from random import Random

import pytest

from tests.fixtures.pull_requests import simulated_forge  # noqa: F401
from tests.support.simulated_actions import JOBS
from tests.support.simulated_forge import CHECKS, SPEC, SimulatedForge

EVENTS = 120
OPEN_PULL_REQUESTS = 3


class Statuses:
    """A CI system that posts commit statuses."""

    def __init__(self, forge: SimulatedForge, random: Random) -> None:
        self.forge = forge
        self.random = random
        self.events = [(10, self.finish), (3, self.flake), (1, self.forget)]

    def finish(self, number: int) -> None:
        self.forge.run_ci(number)

    def flake(self, number: int) -> None:
        self.forge.report(number, **{self.random.choice(CHECKS): self.random.choice(["failed", "failed", "pending"])})

    def forget(self, number: int) -> None:
        self.forge.statuses[self.forge.pulls[number].head].pop("test", None)


class Actions:
    """GitHub Actions, with a late job, reruns, and runs that supersede each other."""

    def __init__(self, forge: SimulatedForge, random: Random) -> None:
        self.forge = forge
        self.random = random
        forge.trial.apply("site", {**SPEC, "requireChecks": ["lint", "test*"]})
        self.events = [
            (12, self.advance),
            (4, self.finish),
            (2, lambda number: forge.workflow(number).start()),
            (2, lambda number: forge.workflow(number).skip()),
        ]

    def advance(self, number: int) -> None:
        workflow = self.forge.workflow(number)
        if not workflow.runs:
            workflow.start()
        flakes = {name for name in JOBS if self.random.random() < 0.1}
        for _ in range(self.random.choice([1, 2, 4, 4])):  # four steps end just before the late job is listed
            workflow.advance(self.forge.failing_checks(number) | flakes)

    def finish(self, number: int) -> None:
        """Someone starts a new run after a flake, but not after a real failure."""
        workflow = self.forge.workflow(number)
        failing = self.forge.failing_checks(number)
        workflow.finish(failing)
        if not workflow.runs or (workflow.failing and not failing):
            workflow.start()
            workflow.finish(failing)


def live_a_month(forge: SimulatedForge, ci: Statuses | Actions, random: Random) -> None:
    def draw_flaws() -> list[str]:
        return [name for name in CHECKS if random.random() < 0.15]

    def push(number: int) -> None:
        forge.push_as(number, random.choice(["author", "bot"]), flaws=draw_flaws(), fixes_base=random.random() < 0.2)

    events = [
        *ci.events,
        (6, lambda number: forge.review(number, random.choice(["reviewer", "second"]))),
        (1, lambda number: forge.review(number, random.choice(["author", "merger"]))),
        (1, lambda number: forge.review(number, approves=False)),
        (1, lambda number: forge.standing_reviews[number].clear()),
        (2, lambda _: setattr(forge, "readers", random.choice([set(), {"reviewer"}, {"second"}]))),
        (3, push),
        (2, lambda _: forge.push_to_base(*random.choice([(), ("lint",), ("test",)]), result="pending")),
        (4, lambda _: forge.test_base()),
        (1, lambda number: forge.retarget(number, random.choice(["sandbox", "main", "main"]))),
        (1, lambda number: forge.edit(number, labels=forge.pulls[number].labels ^ {"merge"})),
        (1, lambda _: forge.faults.append(random.choice(["request", "response"]))),
        (4, forge.finish_repairs),
    ]
    weights, actions = zip(*events, strict=True)
    for _ in range(EVENTS):
        if len(forge.unmerged) < OPEN_PULL_REQUESTS:
            forge.open(random.choice(["author", "bot"]), is_fork=random.random() < 0.2, flaws=draw_flaws())
        random.choices(actions, weights)[0](random.choice(forge.unmerged))
        forge.trial.clock.advance(random.choice([0, 0, 30]))
        forge.trial.run(passes=random.randrange(6))
        assert forge.violations == []


def leave_alone(forge: SimulatedForge, ci: Statuses | Actions) -> None:
    """Let only CI and rmctl act, for two rounds per pull request."""
    for _ in range(2 * OPEN_PULL_REQUESTS):
        for number in forge.unmerged:
            ci.finish(number)
        forge.poll(600)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.night) for seed in range(2, 20))])
def test_nothing_merges_wrongly_and_every_sound_pull_request_merges_once_the_base_is_green(simulated, seed):
    forge = simulated
    random = Random(seed)
    ci = (Statuses, Actions)[seed % 2](forge, random)
    live_a_month(forge, ci, random)

    forge.faults.clear()
    forge.push_to_base("test")
    for number in forge.unmerged:
        forge.retarget(number, "main")
        forge.edit(number, labels={"merge"})
        forge.standing_reviews[number].clear()
        forge.review(number, "maintainer")
    sound = {number for number in forge.unmerged if not forge.own_flaws(number)}
    leave_alone(forge, ci)
    forge.push_to_base()
    leave_alone(forge, ci)
    assert sound.intersection(forge.unmerged) == set()
