"""Reports what the planner would do, for `plan --improve` and `why node`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import get_args

from rmctl.controllers.planning.improvement.planner import SAVING, Planner
from rmctl.controllers.planning.sandbox import OUT_OF_TIME
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_improvement import Reason

INSTANCE_REASONS: tuple[Reason, ...] = ("outdated", *SAVING)


def preview_improvement(planner: Planner, pool: Pool) -> Document:
    """Return the finding for every reason, enabled or not."""
    findings = [
        {
            **finding.model_dump(mode="json", by_alias=True, exclude_none=True),
            "enabled": finding.reason in pool.spec.disruption.improve,
            "message": finding.describe(),
        }
        for finding in map(planner.find, get_args(Reason))
    ]
    document: Document = {"pool": pool.name, "findings": findings}
    if current := pool.status.improvement and pool.status.improvement.current:
        document["current"] = current.model_dump(mode="json", by_alias=True, exclude_none=True)
    return document | ({"incomplete": OUT_OF_TIME} if any(OUT_OF_TIME in each["obstacle"] for each in findings) else {})


def explain_instance(planner: Planner, pool: Pool, node: Node) -> Iterator[tuple[str, str]]:
    """Yield each enabled reason that could terminate the instance, with its action or its obstacle."""
    for reason in (each for each in INSTANCE_REASONS if each in pool.spec.disruption.improve):
        finding = planner.find(reason, node.name)
        if text := finding.describe():
            yield reason, ("may be next: " if finding.is_ready else "") + text
    if node.status.jobs and set(SAVING).isdisjoint(pool.spec.disruption.improve):
        yield "consolidate", f"is not enabled; {quoted('plan --improve', pool.name)} shows what it would save"
