"""The interface of an effect driver, through which a provider carries out effects."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Literal, Protocol, runtime_checkable

from rmctl.resources.records.effect import Answer, EffectRecord, Observation

Safety = Literal["token", "condition", "observation"]
"""Why a second try does not repeat an effect. `token`: the provider acts once for each `effect.id`. `condition`: the
request names the state that it starts from. `observation`: the driver finds an earlier result by tag or key."""


class EffectDriver(Protocol):
    """Carries out the effects of one provider.

    `creates` lists the effect kinds that create something. They are not applied for a resource that is being deleted.
    """

    provider: str
    creates: frozenset[str]
    safe: Mapping[str, Safety]
    """Every supported effect kind, and why a second try does not repeat it."""

    def observe(self, effect: EffectRecord, reader: Any) -> Observation:
        """Find out whether the effect has happened, without changing anything. `reader` is the domain's."""
        ...

    def apply(self, effect: EffectRecord) -> Answer:
        """Carry the effect out, once for each `effect.id`. May block up to the provider's deadline."""
        ...


@runtime_checkable
class PostingDriver(EffectDriver, Protocol):
    """A driver whose calls need no waiting thread: many orders are under way at once."""

    answer_seconds: float
    """How long an answer may take."""

    def post(self, effect: EffectRecord, answered: Callable[[Answer], None]) -> Answer | None:
        """Like `apply`, without waiting. Returns an answer if nothing was sent, else calls `answered` later, once."""
        ...

    def give_up(self, effect: EffectRecord) -> Answer | None:
        """Wait no longer for the answer, and return one in its place. None if it has come meanwhile."""
        ...
