"""Remembers a tier's last failed launch, since the end of a backoff does not show that the next one will work."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import FailedLaunch, Pool, Tier, TierStatus
from rmctl.resources.records.machine import BOOT_TIMEOUT, SKIPPED, LaunchBackoff

NOT_LAUNCH_SETTINGS = {
    "packing_strategy",
    "reliability",
    "max_nodes",
    "placement_lead_ms",
    "idle_seconds",
    "max_age_hours",
    "prices",
}


def last_failure(
    pool: Pool, tier: Tier, backoffs: Iterable[LaunchBackoff], nodes: Iterable[Node], now: float
) -> FailedLaunch | None:
    """Return the tier's last failed launch, unless a later one has succeeded or its settings have changed."""
    last, known = _recorded(pool, tier), {entry.until for entry in _status_of(pool, tier).backoff}
    for entry in backoffs:
        is_new = entry.tier == tier.name and whole_milliseconds(entry.until) not in known
        if is_new and entry.code not in (SKIPPED, "RECLAIMED"):
            last = FailedLaunch(at=now, reason=entry.reason, code=entry.code, settings=settings_digest(tier))
    if last is None or any(_disproves(node, last, tier) for node in nodes):
        return None
    return last


def launch_problems(pool: Pool) -> dict[str, str]:
    """Return why the next launch may fail, by tier."""
    return {tier.name: failure.reason for tier in pool.spec.tiers if (failure := _recorded(pool, tier))}


def _recorded(pool: Pool, tier: Tier) -> FailedLaunch | None:
    status = _status_of(pool, tier)
    if (failure := status.failed_launch) is not None:
        return failure if failure.settings == settings_digest(tier) else None
    if (boot := status.failed_boot) is not None:  # all that version 0.4 recorded
        return FailedLaunch(at=boot.at, reason=boot.reason, code=BOOT_TIMEOUT, settings=settings_digest(tier))
    return None


def _disproves(node: Node, failure: FailedLaunch, tier: Tier) -> bool:
    if node.spec.tier != tier.name or node.status.phase != "running" or node.status.machine is None:
        return False
    if failure.code == BOOT_TIMEOUT:
        return node.created_at >= failure.at - tier.provision_timeout_seconds
    if failure.code == "QUOTA":  # a concurrent launch may be the one that has exhausted it
        return whole_milliseconds(node.created_at) > failure.at
    return (node.status.machine.booting_since or node.created_at) >= failure.at


def _status_of(pool: Pool, tier: Tier) -> TierStatus:
    return pool.status.tier(tier.name) or TierStatus(name=tier.name)


def settings_digest(tier: Tier) -> str:
    return fingerprint(tier.model_dump(mode="json", exclude=NOT_LAUNCH_SETTINGS, exclude_defaults=True))[:16]
