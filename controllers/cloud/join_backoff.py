"""Slows down a tier's launches while no instance with its settings has ever joined, as after a typo in its setup."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from rmctl.controllers.cloud.failed_launches import settings_digest
from rmctl.controllers.cloud.outdated import find_difference
from rmctl.controllers.cloud.provider_requests import ENDED_ANNOTATION
from rmctl.controllers.cloud.supply import Supply
from rmctl.placement import TierPolicy
from rmctl.resources.commands import quoted
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import JoinHistory, Pool, PoolStatus, Tier
from rmctl.resources.model import updated

MAX_MISSES = 3
"""How many instances must miss their deadline before the tier backs off."""
DELAYS_SECONDS = (HOUR / 2, HOUR, 2 * HOUR, 4 * HOUR, 6 * HOUR)
MAX_REMEMBERED = 10
NEVER_JOINED = "no instance with its settings has ever joined"


def track(
    pool: Pool, tier: Tier, instances: Sequence[Node], supply: Supply, server_started_at: float, now: float
) -> JoinHistory:
    history = _current_history(pool, tier)
    if history.next_launch_at is not None and not 0 < history.next_launch_at - now <= DELAYS_SECONDS[-1]:
        history = updated(history, next_launch_at=None)  # it is due, or the clock was set back
    if history.settings in history.joined or supply.obstacle(tier):
        return history
    current = [node for node in instances if not find_difference(node, pool.spec, supply, node.created_at)]
    if any(node.status.boot_id is not None for node in current):
        return JoinHistory(settings=history.settings, joined=(*history.joined, history.settings)[-MAX_REMEMBERED:])
    for node in current:
        if has_missed_deadline(node, tier, server_started_at, now):
            history = _with_miss(history, node, now)
    return history


def _current_history(pool: Pool, tier: Tier) -> JoinHistory:
    settings = settings_digest(tier)
    status = pool.status.tier(tier.name)
    if status is None or status.joins is None:
        predates_upgrade = status is not None and pool.generation == pool.status.observed_generation
        return JoinHistory(settings=settings, joined=(settings,) if predates_upgrade else ())
    if status.joins.settings == settings:
        return status.joins
    return JoinHistory(settings=settings, joined=status.joins.joined)


def has_missed_deadline(node: Node, tier: Tier, server_started_at: float, now: float) -> bool:
    """An instance that was terminated, or that had no server to join, says nothing about the settings."""
    machine = node.status.machine
    if machine is None or machine.booting_since is None or node.deleting or ENDED_ANNOTATION in node.annotations:
        return False
    return bool(machine.problem) and server_started_at <= machine.ordered_at <= now - tier.provision_timeout_seconds


def _with_miss(history: JoinHistory, node: Node, now: float) -> JoinHistory:
    """Instances that were already booting when the tier backed off do not lengthen the delay."""
    if node.name in history.missed or node.created_at < (history.backed_off_at or 0.0):
        return history
    missed = (*history.missed, node.name)[-MAX_REMEMBERED:]
    if len(missed) < MAX_MISSES:
        return updated(history, missed=missed)
    delay = DELAYS_SECONDS[min(len(missed) - MAX_MISSES, len(DELAYS_SECONDS) - 1)]
    return updated(history, missed=missed, backed_off_at=now, next_launch_at=float(int(now + delay)))


def find_backoff(pool: Pool, name: str) -> JoinHistory | None:
    """Return the tier's history if it is backing off with the settings that `pool` specifies."""
    tier = pool.spec.tier(name)
    status = pool.status.tier(name)
    if tier is None or status is None or status.joins is None or status.joins.backed_off_at is None:
        return None
    return status.joins if status.joins.settings == settings_digest(tier) else None


def is_untried(pool: Pool, name: str) -> bool:
    """Return True if no instance with the settings that `pool` specifies for the tier is known to have joined."""
    tier = pool.spec.tier(name)
    if tier is None:
        return False
    history = _current_history(pool, tier)
    return history.settings not in history.joined


def restrict(policy: TierPolicy, pool: Pool) -> TierPolicy:
    """Close a tier that is backing off until its next launch is due, and then allow only that one."""
    history = find_backoff(pool, policy.name)
    status = pool.status.tier(policy.name)
    if history is None or status is None or policy.closed:
        return policy
    if history.next_launch_at is not None or status.prospective:
        return replace(policy, closed=describe(pool, history))
    if policy.max_nodes is not None and policy.max_nodes <= status.nodes:
        return policy
    return replace(policy, max_nodes=status.nodes + 1)


def describe(pool: Pool, history: JoinHistory) -> str:
    if history.next_launch_at is None:
        return f"{NEVER_JOINED}, so it launches one at a time"
    return (
        f"{NEVER_JOINED}, so its next launch is at {rfc3339(history.next_launch_at)}. Check its `machine`, and that "
        f"instances can reach the server; to try again now, run {quoted('reconcile', pool.ref)}"
    )


def without_delays(status: PoolStatus) -> PoolStatus:
    tiers = (
        tier if tier.joins is None else updated(tier, joins=updated(tier.joins, next_launch_at=None))
        for tier in status.tiers
    )
    return updated(status, tiers=tuple(tiers))
