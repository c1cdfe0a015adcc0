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
    backup_pool = policy.pool or bundle.spec.pool
    primary, backup = (
        _list_usable_tiers(resources.by_name(tx, Pool, name), vcpu) for name in (bundle.spec.pool, backup_pool)
    )
    if not (vcpu and primary and backup) or primary[0].durable or backup[0].durable:
        return
    has_rule = policy.both_interruptible == "forbid"
    if any(tier.durable for tier in backup):
        if has_rule:
            return
        remedy = "Set resiliencePolicy.bothInterruptible to forbid"
    else:
        remedy = f"Add durable capacity, such as an on-demand tier, to pool {backup_pool}"
        if not has_rule:
            remedy += ", and set resiliencePolicy.bothInterruptible to forbid"
    names = " or ".join(dict.fromkeys((primary[0].name, backup[0].name)))
    yield (
        f"both replicas would start in tier {names}, so they could be reclaimed together. {remedy}. "
        f"If the backup has started by then, also run {quoted('restart', bundle.ref)}"
    )


def _list_usable_tiers(pool: Pool | None, vcpu: float) -> list[Tier]:
    if pool is None:
        return []
    usable = []
    for tier in pool.spec.tiers:
        status = pool.status.tier(tier.name) or TierStatus(name=tier.name)
        can_launch = tier.scale_out == "elastic" and (tier.max_nodes is None or status.nodes < tier.max_nodes)
        if can_launch or status.free_capacity >= vcpu:
            usable.append(tier)
    return usable
