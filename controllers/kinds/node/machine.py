"""Helpers for a node's cloud instance, shared by launch, idle handling and termination."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from rmctl.controllers.cloud.effect_keys import LAUNCH_KEY, last_termination, termination_number
from rmctl.controllers.cloud.instance_description import description_of
from rmctl.resources.kinds.cloud_traits import settings_table, traits_of
from rmctl.resources.kinds.node import MachineStatus, Node, Trouble
from rmctl.resources.kinds.pool import InstanceShape, PoolSpec, Tier
from rmctl.resources.model import updated
from rmctl.resources.records.effect import EffectRecord

Effects = Mapping[str, EffectRecord]
"""A node's effects, by key."""
TROUBLES: Mapping[str | None, Literal["BadCredentials", "Unreachable", "Throttled"]] = {
    "CREDENTIALS": "BadCredentials",
    "LATER": "Unreachable",
    "UNKNOWN": "Unreachable",
    "THROTTLED": "Throttled",
}
"""Maps the error code of an unfinished effect to a trouble reason."""
REMOVED_TIER = Tier(name="none", kind="aws", scale_out="elastic")


def is_managed(node: Node) -> bool:
    """Return True if rmctl launches and terminates the node's instance."""
    return node.spec.provider != "agent"


def tier_of(node: Node, pool: PoolSpec | None) -> Tier:
    """Return the node's tier, or a placeholder with default timeouts if the tier was removed from the pool."""
    return (pool.tier(node.spec.tier or "") if pool is not None else None) or REMOVED_TIER


def shape_of(node: Node, pool: PoolSpec | None) -> InstanceShape | None:
    """Return the planned instance type, or None for a self-registered node."""
    instance = description_of(node, pool)
    return None if instance is None else instance.shape


def provider_id(effects: Effects) -> str | None:
    launch = effects.get(LAUNCH_KEY)
    return launch.external_ref if launch is not None and launch.state == "applied" else None


def is_gone(effects: Effects) -> bool:
    """Return True if the instance is known not to exist, or to be shutting down."""
    return LAUNCH_KEY not in effects or is_launch_rejected(effects) or is_termination_confirmed(effects)


def is_launch_rejected(effects: Effects) -> bool:
    """Return True if the launch left no instance. An agent may still have connected before the instance ended."""
    launch = effects.get(LAUNCH_KEY)
    return launch is not None and launch.state == "rejected"


def is_termination_confirmed(effects: Effects) -> bool:
    termination = last_termination(effects.values())
    return termination is not None and termination.state == "applied"


def with_trouble(
    node: Node, status: MachineStatus | None, effects: Effects, *, has_access: bool
) -> MachineStatus | None:
    """Record why the launch or termination has not completed."""
    trouble = trouble_of(effects.get(LAUNCH_KEY)) or _termination_trouble(last_termination(effects.values()))
    if trouble is None and (obstacle := _find_termination_obstacle(node, effects, has_access=has_access)):
        trouble = Trouble(reason="TerminateFailed", message=obstacle)
    if status is None and trouble is None:
        return None
    return updated(status or MachineStatus(ordered_at=node.created_at), trouble=trouble)


def _find_termination_obstacle(node: Node, effects: Effects, *, has_access: bool) -> str | None:
    """Return why a termination cannot complete although no call has failed."""
    if node.status.terminate is None:
        return None
    if not has_access and not is_gone(effects):
        return f"the server settings have no [{settings_table(node.spec.provider)}] section"
    if not traits_of(node.spec.provider).has_incomplete_listings:
        return None
    if is_launch_rejected(effects) and node.status.boot_id is not None:
        return "its instance was never listed, so its ID is unknown"
    termination = last_termination(effects.values())
    if termination is not None and termination_number(termination) > 1:
        return "its agent is still connected, although terminate has succeeded; check the provider's account"
    return None


def trouble_of(effect: EffectRecord | None) -> Trouble | None:
    if effect is None or not _keeps_failing(effect) or effect.code not in TROUBLES:
        return None
    return Trouble(reason=TROUBLES[effect.code], message=effect.error or "")


def _termination_trouble(effect: EffectRecord | None) -> Trouble | None:
    if effect is None or not _keeps_failing(effect):
        return None
    return trouble_of(effect) or Trouble(reason="TerminateFailed", message=effect.error or "")


def _keeps_failing(effect: EffectRecord) -> bool:
    """Return True if the effect has failed repeatedly. A single failed call is routine."""
    return not effect.final and effect.attempts > 1 and bool(effect.code)
