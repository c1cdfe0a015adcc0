"""A history's events, healing and repair, each of which returns the promises that it broke."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from tests.explore import events
from tests.explore.events import EVENTS
from tests.explore.scene import Promise, Scene

EVENT_GAP_SECONDS = 3
"""Long enough for one job to restart, but not for a rollout to finish."""
MIN_SETTLE_SECONDS = 12
MAX_SETTLE_SECONDS = 360
LAWS_HOLD = "The simulation's invariants hold."
NOTHING_RAISES = "Nothing raises an exception."


class Breach(NamedTuple):
    promise: str
    evidence: str


class ImpossibleEvent(Exception):
    """The fleet's state does not allow the event that the argument names."""


def replay(scene: Scene, history: Sequence[str]) -> list[Breach]:
    for name in history:
        if breaches := play(scene, name):
            return breaches
    return heal(scene) or repair(scene)


def list_possible(scene: Scene) -> list[str]:
    return [name for name in scene.fleet.events.split() if EVENTS[name].is_possible(scene)]


def play(scene: Scene, name: str) -> list[Breach]:
    if not EVENTS[name].is_possible(scene):
        raise ImpossibleEvent(name)

    def story() -> None:
        EVENTS[name].happen(scene)
        scene.sleep(EVENT_GAP_SECONDS)

    return _run(scene, name, story)


def heal(scene: Scene) -> list[Breach]:
    """End every fault, drain and pause, and let finite work finish. Protections and a bad version stay."""
    if EVENTS["reconnect"].is_possible(scene) and (breaches := play(scene, "reconnect")):
        return breaches

    def story() -> None:
        events.end_maintenance(scene)
        _settle(scene)

    return _run(scene, "heal", story, scene.fleet.once_healed)


def repair(scene: Scene) -> list[Breach]:
    """Replace a bad or halted version, and end every protection."""
    needs_release = not scene.version.startswith("good") or scene.bundle.status.rollout.halt is not None
    if not needs_release and not scene.intent.protected:
        return []

    def story() -> None:
        if needs_release:
            events.update(scene)
        events.unprotect(scene)
        _settle(scene)

    return _run(scene, "repair", story, scene.fleet.once_healed)


def _settle(scene: Scene) -> None:
    scene.sleep(MIN_SETTLE_SECONDS)
    for _ in range(MAX_SETTLE_SECONDS // EVENT_GAP_SECONDS):
        if not _judge(scene, scene.fleet.once_healed):
            return
        for index in range(len(scene.nodes)):
            events.finish(scene, index)
        scene.sleep(EVENT_GAP_SECONDS)


def _run(scene: Scene, name: str, story: Callable[[], None], promises: Sequence[Promise] = ()) -> list[Breach]:
    scene.log(f"== {name} ==")
    try:
        scene.run(story)
    except Exception as error:
        scene.log(traceback.format_exc())
        return [Breach(NOTHING_RAISES, repr(error))]
    breaches = _judge(scene, (*scene.fleet.always, *promises))
    breaches += [Breach(LAWS_HOLD, violation) for violation in scene.world.violations[:1]]
    scene.attempts.end_event()
    for attempt in scene.attempts.ready():
        # A stop may already be on its way to a node that was cut off before the protection began.
        attempt.is_protected |= attempt.job in scene.intent.protected and not attempt.is_cut_off
    return breaches


def _judge(scene: Scene, promises: Iterable[Promise]) -> list[Breach]:
    return [Breach(promise.__doc__, evidence) for promise in promises for evidence in promise(scene)]
