"""The message about a resource that is being deleted."""

from __future__ import annotations

from collections.abc import Sequence

WORDS = "is being deleted"
CAUSES = frozenset(
    {"Deleting", "ReconcileFailed", "NoDefinition", "DefinitionUnusable", "EffectUnknown", "EffectDeferred"}
)
"""Reasons of Ready that explain what a deletion waits for. Other reasons are older than the deletion."""


def progress(detail: str = "") -> str:
    """The Ready message of a resource that is being deleted."""
    return f"{WORDS}: {detail}" if detail else WORDS


def clause(since: str, message: str, left: Sequence[str]) -> str:
    """The start of the deletion, the controller's message of Ready, and the remaining finalizers."""
    doing = message.removeprefix(WORDS).lstrip(": ")
    kept = f"{', '.join(left)} left" if left else ""
    details = "; ".join(filter(None, (doing, kept)))
    return f"{WORDS} since {since}" + (f": {details}" if details else "")
