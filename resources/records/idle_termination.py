"""Describes what the termination of an idle instance does to its jobs' results, for both the server and the CLI."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rmctl.resources.durations import format_duration

DEFAULT_IDLE_SECONDS = 600


def describe_lost_results(pool_spec: Mapping[str, Any], keep_seconds: float) -> str | None:
    """Return a warning if the pool may terminate an instance before its jobs' bundle is deleted."""
    for tier in pool_spec.get("tiers", ()):
        idle_seconds = tier.get("idleSeconds", DEFAULT_IDLE_SECONDS)
        if tier.get("scaleOut") == "elastic" and 0 < idle_seconds < keep_seconds:
            return (
                f"tier {tier['name']} terminates an instance after it has been idle for "
                f"{format_duration(idle_seconds)}, which deletes its jobs' files and all but the end of their output, "
                f"although the bundle is kept for {format_duration(keep_seconds)}. "
                "Copy results with `rmctl cp` before then, or write them to shared storage"
            )
    return None
