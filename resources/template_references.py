"""Finds the templates that a stored spec refers to.

These functions read raw JSON, which is ten times faster than building the models. Fields in a stored spec may be in
either camel case or snake case.
"""

from __future__ import annotations

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.names import Ref


def of_bundle(ref: Ref, spec: Document) -> list[Ref]:
    names = (entry.get("template") or entry.get("jobName") or entry["job_name"] for entry in spec["jobs"])
    return [Ref("template", name, ref.project) for name in names]


def of_node_service(ref: Ref, spec: Document) -> list[Ref]:
    return [Ref("template", spec["job"].get("template") or ref.name, PROJECT)]


def of_node(_ref: Ref, spec: Document) -> list[Ref]:
    """Return references to a spare node's `warmFor` templates. They have no project, so they match in every project."""
    spare = spec.get("spare") or {}
    return [Ref("template", name) for name in spare.get("warmFor") or spare.get("warm_for") or ()]
