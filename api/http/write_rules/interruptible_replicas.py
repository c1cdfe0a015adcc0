"""Warns if both replicas of a bundle would start on instances that their provider may reclaim."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.controllers.admission.lookups import Lookups
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.pool import Pool, Tier, TierStatus
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


def warn_of_interruptible_replicas(tx: Tx, bundle: Bundle, lookups: Lookups) -> Iterator[str]:
    """An apply places nothing, so this judges by the tiers' totals. `ResilienceDegraded` judges a running backup."""
    policy = bundle.spec.resilience_policy
    if policy is None or bundle.status.active is not None:
        return
    specs = [job.spec for job in expected_jobs(bundle.ref, bundle.spec, lookups) if job.spec.role == "primary"]
    vcpu = sum(spec.requirements.required_capacity for spec in specs if not (spec.node or spec.node_selector))
    pools = dict.fromkeys((bundle.spec.pool, policy.pool or bundle.spec.pool))
    tiers = [_first_tier_with_capacity(resources.by_name(tx, Pool, name), vcpu) for name in pools]
    names = [tier.name for tier in tiers if tier is not None and not tier.durable]
    if vcpu and len(names) == len(tiers):
        yield (
            f"both replicas would start in tier {' or '.join(dict.fromkeys(names))}, so they could be reclaimed "
            "together. Set resiliencePolicy.pool to a pool whose tiers are all durable. If the backup has started "
            f"by then, also run {quoted('restart', bundle.ref)}"
        )


def _first_tier_with_capacity(pool: Pool | None, vcpu: float) -> Tier | None:
    if pool is None:
        return None
    for tier in pool.spec.tiers:
        status = pool.status.tier(tier.name) or TierStatus(name=tier.name)
        can_launch = tier.scale_out == "elastic" and (tier.max_nodes is None or status.nodes < tier.max_nodes)
        if can_launch or status.free_capacity >= vcpu:
            return tier
    return None
