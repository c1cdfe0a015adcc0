"""A bundle whose members form a gang."""

from __future__ import annotations

from typing import Any

from tests.support.builders import a_bundle, a_job_entry

LEADER, FOLLOWER = "job/g/primary/train", "job/g/primary/train-2"


def a_gang(count: int = 2, requirements: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:
    """Return a bundle whose members each need a whole node."""
    needs = {"requiredCapacity": 2, "requiredHostPorts": ["29500/tcp"], **(requirements or {})}
    return a_bundle(a_job_entry("train", gang=True, count=count, requirements=needs, **fields))
