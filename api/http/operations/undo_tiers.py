"""Chooses what `rmctl undo` reverses while a pool is rolling out a tier: its launch settings, and nothing else."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from rmctl.controllers.cloud.last_good import is_specified_by
from rmctl.controllers.fleet.tier_rollouts.view import rollouts_of
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.pool import Pool, Tier
from rmctl.resources.kinds.tier_rollout import LastGoodSettings
from rmctl.store.specs.generations import Generation

LAUNCH_FIELDS = frozenset(
    {"kind", "region", "zones", "launchMode", "rootVolume", "candidateInstanceTypes", "instanceTypes", "machine"}
)


def find_last_good_tiers(pool: Pool, history: Sequence[Generation]) -> Generation | None:
    """Return the current spec with the last good settings of the halted tiers, or else of all that are rolling out.

    None means that the pool should simply go back to an earlier spec, as after the removal of a tier.
    """
    active = [rollout for rollout in rollouts_of(pool) if rollout.is_active and rollout.completed_at is None]
    tiers: dict[str, Document] = {tier["name"]: tier for tier in pool.document["tiers"]}
    restored: list[Generation] = []
    for rollout in [rollout for rollout in active if rollout.halt is not None] or active:
        good, tier = rollout.last_good, pool.spec.tier(rollout.tier)
        if good is None or tier is None or is_specified_by(good, tier):
            continue
        if (found := _find_tier(history, tier.name, good)) is not None:
            kept = {key: value for key, value in tiers[tier.name].items() if key not in LAUNCH_FIELDS}
            tiers[tier.name] = kept | {key: value for key, value in found[1].items() if key in LAUNCH_FIELDS}
            restored.append(found[0])
    if not restored:
        return None
    oldest = min(restored, key=lambda generation: generation.number)
    return replace(oldest, document={**pool.document, "tiers": list(tiers.values())})


def _find_tier(history: Sequence[Generation], name: str, good: LastGoodSettings) -> tuple[Generation, Document] | None:
    for generation in history:
        for tier in generation.document["tiers"]:
            if tier["name"] == name and is_specified_by(good, Tier.model_validate(tier)):
                return generation, tier
    return None
