"""The images that a spare holds in advance, so that the jobs for which it is kept start without a pull."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from rmctl.controllers.messages import counted
from rmctl.controllers.providers.agents import PULL
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.instants import next_after
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.effect import CANCELLED, Effect, EffectRecord
from rmctl.resources.records.event import Event

PREFETCHED = "ImagesPrefetched"
AT_ONCE = 2
"""Pulls of one node that are under way. Those that wait for another try do not count."""
AGAIN_SECONDS = 3600.0
"""How long after the end of a pull the same image may be pulled again: it was refused, or removed since."""


@dataclass(frozen=True)
class Prefetch:
    """What a pass decides about the images of a node. `next_check` is in unix seconds."""

    effects: tuple[Effect, ...] = ()
    cancel: tuple[str, ...] = ()
    """Keys of pulls that are not wanted any more."""
    condition: Condition | None = None
    next_check: float | None = None


def assess(
    node: str,
    wanted: Collection[str],
    held: Collection[str],
    effects: Mapping[str, EffectRecord],
    now: float,
    *,
    running: bool,
) -> Prefetch:
    """Order the pulls of the wanted images that the node lacks. A node that does not run gets no new ones."""
    last = _last_pulls(effects)
    missing = sorted({*wanted} - {*held})
    due = {image: _due(last.get(image)) for image in missing if running}
    under_way = sum(not one.final and not one.code for one in last.values())
    new = [image for image, at in due.items() if at is not None and at <= now][: max(AT_ONCE - under_way, 0)]
    return Prefetch(
        tuple(_pull(node, image, last.get(image)) for image in new),
        tuple(one.key for image, one in last.items() if not one.final and image not in wanted),
        _condition(wanted, missing, last) if wanted else None,
        next_after(now, due.values()),
    )


def events(node: Node, now: Condition | None) -> Iterator[Event]:
    """One for each batch of pulls that has ended, and for every other outcome later."""
    before = find(node.status.conditions, PREFETCHED)
    if now is None or now.reason == "Pulling" or (before is not None and before.message == now.message):
        return
    yield Event(PREFETCHED, now.message, "Normal" if now.status == "True" else "Warning")


def _condition(wanted: Collection[str], missing: Sequence[str], last: Mapping[str, EffectRecord]) -> Condition:
    if not missing:
        return condition(PREFETCHED, True, "AllHeld", f"holds {counted(len(wanted), 'image')} for the jobs to come")
    problems = [problem for image in missing if (problem := _problem(last.get(image)))]
    figures = f"{len(missing)} of {counted(len(wanted), 'image')}"
    if len(problems) < len(missing):
        return condition(PREFETCHED, False, "Pulling", f"pulls {figures}")
    return condition(PREFETCHED, False, "PullFailed", f"lacks {figures}: {'; '.join(problems)}")


def _problem(pull: EffectRecord | None) -> str:
    """Why the image is missing after its last pull; empty while it is being pulled."""
    if pull is None or pull.code == CANCELLED:
        return ""
    if pull.state == "applied":
        return f"{pull.request['image']} was pulled and removed"
    return (pull.error or pull.code) if pull.code else ""


def _due(pull: EffectRecord | None) -> float | None:
    """When an image may be pulled again after its last pull; None while that goes on."""
    if pull is None or pull.code == CANCELLED:
        return 0.0
    return (pull.completed_at or 0.0) + AGAIN_SECONDS if pull.final else None


def _last_pulls(effects: Mapping[str, EffectRecord]) -> dict[str, EffectRecord]:
    """The newest pull of each image."""
    pulls = sorted((one for one in effects.values() if one.kind == PULL), key=_number)
    return {one.request["image"]: one for one in pulls}


def _number(pull: EffectRecord) -> int:
    return int(pull.key.split("/")[1])


def _pull(node: str, image: str, last: EffectRecord | None) -> Effect:
    number = 1 if last is None else _number(last) + 1
    return Effect(PULL, f"pull/{number}/{image}", "agents", {"image": image}, node)
