"""A complete manifest of a bundle with one sleeping job."""

from __future__ import annotations

from typing import Any


def a_bundle(name: str, *, priority: int = 0, **labels: str) -> dict[str, Any]:
    requirements = {"requiredCapacity": 0.1, "onRuntimeFailure": "avoidSpare"}
    job = {"jobName": "web", "command": ["sleep", "100000"], "requirements": requirements}
    return {
        "apiVersion": "rmctl/v1",
        "kind": "bundle",
        "metadata": {"name": name, **({"labels": labels} if labels else {})},
        "spec": {"pool": "default", "priority": priority, "jobs": [job]},
    }
