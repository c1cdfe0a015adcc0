"""What `why` says about a node whose instance is being terminated."""

from __future__ import annotations

from rmctl.controllers.machine_effects import last_termination
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.messages import on_one_line
from rmctl.store import effects
from rmctl.store.db.transaction import Tx

TRANSIENT_CODES = ("UNKNOWN", "LATER", "THROTTLED")
"""Failures that are not the provider's decision."""


def failure(tx: Tx, node: Node) -> str:
    """A sentence that quotes the provider, or "" unless the last attempt failed."""
    effect = _failing(tx, node)
    if effect is None:
        return ""
    verb = "has not confirmed the termination of" if effect.code in TRANSIENT_CODES else "refused to terminate"
    instance = f"{node.status.provider_id}, which may still be running and billed"
    return f"{node.ref}: {node.spec.provider} {verb} {instance}: {on_one_line(effect.error or '').rstrip('.')}."


def advice(tx: Tx, node: Node) -> tuple[str, ...]:
    effect = _failing(tx, node)
    if effect is None:
        return ()
    if effect.code in TRANSIENT_CODES:
        remedy = f"check that the server can reach {node.spec.provider}"
    elif effect.code == "CREDENTIALS":
        remedy = "allow the server's credentials to terminate it"
    else:
        remedy = "remove the cause, such as termination protection"
    return (
        f"{remedy}, or terminate {node.status.provider_id} in the provider's console",
        f"the termination cannot be cancelled, and is retried in {format_duration(effect.available_at - tx.now)}",
    )


def _failing(tx: Tx, node: Node) -> EffectRecord | None:
    effect = None if node.status.terminate is None else last_termination(effects.list_open(tx, node.uid))
    return effect if effect is not None and effect.code and effect.error else None
