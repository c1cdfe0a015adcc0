"""The wording that `plan --lose`, the fleet page and the `Survives` condition share."""

from __future__ import annotations

from rmctl.resources.canonical_json import Document
from rmctl.resources.records.messages import abridged

MAX_NAMED = 3


def qualified(name: str, project: str) -> str:
    return name if project in ("", "default") else f"{name} (project {project})"


def describe_assumed_loss(nodes: int = 1) -> str:
    if nodes > 1:
        return "the nodes stop responding for good, and no server fails with them"
    return "the node stops responding for good, and no server fails with it"


def describe_kept_instances(loss: Document) -> str:
    """Return a sentence if a job might recover after all, should the provider terminate a lost instance."""
    if not (names := loss["assumptions"].get("keptInstances")):
        return ""
    limits = "make room under the pool's limits"
    return f"This assumes that the provider does not terminate {abridged(names, MAX_NAMED)}, which would {limits}"


def describe_launch_doubt(tier: str, problem: str) -> str:
    return f"recovery needs a new instance in tier {tier}, whose last launch failed: {problem}"
