"""The effect driver interface, through which providers apply effects."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Literal, Protocol, runtime_checkable

from rmctl.resources.records.effect import ApplyResult, EffectRecord, Observation

Safety = Literal["token", "condition", "observation"]
"""The reason why retrying an effect is safe. `token`: the provider deduplicates by `effect.id`. `condition`: the
request has a precondition. `observation`: the driver finds an earlier result by tag or key."""
RemoteCheck = Callable[[], Observation]
"""The part of an observation that asks the provider. It runs after the reader's database connection is released, so
that a provider that hangs cannot exhaust the connections."""


class EffectDriver(Protocol):
    """Applies the effects for one provider.

    `creates` lists the effect kinds that create something. These are skipped if their owner is being deleted.
    """

    provider: str
    creates: frozenset[str]
    safe: Mapping[str, Safety]
    """Maps each supported effect kind to the reason why it is safe to retry."""

    def observe(self, effect: EffectRecord, reader: Any) -> Observation | RemoteCheck:
        """Check whether the effect has been applied, without changing anything. The domain supplies `reader`."""
        ...

    def apply(self, effect: EffectRecord) -> ApplyResult:
        """Apply the effect, at most once per `effect.id`. May block until the provider's timeout."""
        ...


@runtime_checkable
class PostingDriver(EffectDriver, Protocol):
    """A non-blocking driver, which can have many commands in flight without using a thread for each."""

    timeout_seconds: float
    """The timeout for a response."""

    def post(self, effect: EffectRecord, on_response: Callable[[ApplyResult], None]) -> ApplyResult | None:
        """Like `apply`, but non-blocking. Returns a result if nothing was sent; otherwise calls back exactly once."""
        ...

    def time_out(self, effect: EffectRecord) -> ApplyResult | None:
        """Stop waiting and return a timeout result, or None if the response has already arrived."""
        ...
