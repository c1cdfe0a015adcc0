"""A simulated alert receiver, which may accept a message, be unreachable, or lose its response."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.providers.message_effect import PROVIDER
from rmctl.controllers.runtime.driver import Safety
from rmctl.resources.records.effect import Absent, Applied, ApplyResult, Deferred, EffectRecord, Observation, Unknown
from rmctl.resources.records.effect_kinds import SEND_MESSAGE

if TYPE_CHECKING:
    from tests.simulation.world import World


class Mailbox:
    """Fails the run if a message is delivered again after a successful response.

    While the disk is full, only the server that sent the message can know the response.
    """

    provider = PROVIDER
    creates = frozenset({SEND_MESSAGE})
    safe: Mapping[str, Safety] = MappingProxyType({SEND_MESSAGE: "token"})

    def __init__(self, world: World) -> None:
        self._world = world
        self._answered: set[str] = set()

    def observe(self, effect: EffectRecord, reader: FleetReader) -> Observation:
        return Absent()

    def apply(self, effect: EffectRecord) -> ApplyResult:
        if not self._world.healing and self._world.random.random() < 0.2:
            return Deferred("connection refused", 5.0)
        if effect.id in self._answered or effect.id in self._world.answered:
            self._world.fail(f"{effect.id} was delivered twice")
        self._world.counts["messages"] += 1
        if not self._world.healing and self._world.random.random() < 0.2:
            return Unknown("the answer was lost")
        self._answered.add(effect.id)
        if not self._world.disk.rejects_commits:
            self._world.answered.add(effect.id)
        return Applied(effect.id)
