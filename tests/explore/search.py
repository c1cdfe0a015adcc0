"""A breadth-first search of a fleet's histories, in which a forked process serves as the snapshot of a state."""

from __future__ import annotations

import gc
import os
import pickle
import traceback
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import TypeVar

from tests.explore import steps
from tests.explore.scene import Fleet, Scene
from tests.explore.states import fingerprint
from tests.explore.steps import Breach

T = TypeVar("T")
History = tuple[str, ...]


@dataclass
class Findings:
    histories: int = 0
    states: set[bytes] = field(default_factory=set)
    healed_states: set[bytes] = field(default_factory=set)
    frontier: list[History] = field(default_factory=list)
    """The first history to reach each new state, unless its events have broken a promise."""
    breaches: list[tuple[History, Breach]] = field(default_factory=list)
    """Shortest histories first."""

    def add(self, other: Findings) -> None:
        self.histories += other.histories
        self.states |= other.states
        self.healed_states |= other.healed_states
        self.frontier += other.frontier
        self.breaches += other.breaches


def search(fleet: Fleet, depth: int) -> Findings:
    """Try every history of up to `depth` events. The calling process must have only one thread."""
    _warm_up(fleet)
    with closing(Scene(fleet)) as scene:
        findings = _in_fork(partial(_judge, scene, (), Findings()))
        for _ in range(depth):
            frontier, findings.frontier = findings.frontier, []
            findings.add(_in_fork(partial(_extend, scene, (), frontier, findings)))
    return findings


def _warm_up(fleet: Fleet) -> None:
    """Compile the statements and validators that the events need. Otherwise, every fork would do so again."""
    names = fleet.events.split()
    for history in (names[::2], names[1::2], names[::-1]):
        with closing(Scene(fleet)) as scene:
            for name in history:
                with suppress(steps.ImpossibleEvent):
                    steps.play(scene, name)
            steps.replay(scene, ())


def _extend(scene: Scene, history: History, frontier: list[History], known: Findings) -> Findings:
    """Follow the histories in `frontier`, which all begin with `history`, and try every event at the end of each."""
    if history:
        steps.play(scene, history[-1])
    if frontier == [history]:
        branches = [partial(_judge, scene, (*history, name)) for name in steps.list_possible(scene)]
    else:
        groups = groupby(frontier, lambda each: each[: len(history) + 1])
        branches = [partial(_extend, scene, prefix, list(group)) for prefix, group in groups]
    new = Findings()
    for branch in branches:
        findings = _in_fork(partial(branch, known))
        known.add(findings)
        new.add(findings)
    return new


def _judge(scene: Scene, history: History, known: Findings) -> Findings:
    """Play the history's last event, and then heal and repair the fleet for as long as its state is new."""
    new = Findings(histories=1)
    breaches = steps.play(scene, history[-1]) if history else []
    if not breaches and (state := fingerprint(scene)) not in known.states:
        new.states.add(state)
        new.frontier.append(history)
        breaches = steps.heal(scene)
        if not breaches and (state := fingerprint(scene)) not in known.healed_states:
            new.healed_states.add(state)
            breaches = steps.repair(scene)
    new.breaches = [(history, breach) for breach in breaches]
    return new


def _in_fork(work: Callable[[], T]) -> T:
    """Return the result of `work`, and discard its side effects."""
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        try:
            gc.disable()  # a collection would copy every page of the parent
            os.close(reading)
            with os.fdopen(writing, "wb") as pipe:
                pickle.dump(work(), pipe)
            os._exit(0)
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(1)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        result = pipe.read()
    if code := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        raise ChildProcessError(f"a branch of the search exited with {code}")
    return pickle.loads(result)  # noqa: S301 - written by this process's own child
