"""Builders for test documents, so that a test specifies only the fields it cares about."""

from __future__ import annotations

from typing import Any

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref

POOL = Ref("pool", "local")


def a_pool(**fields: Any) -> Document:
    return {"tiers": [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}], **fields}


def a_job_entry(name: str = "web", **fields: Any) -> Document:
    requirements = {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare", **fields.pop("requirements", {})}
    return {"jobName": name, "command": ["sleep", "1000"], "requirements": requirements, **fields}


def a_job_spec(name: str = "web", **fields: Any) -> Document:
    """Return a job spec as the bundle controller would write it."""
    return {"bundle": "b", "role": "primary", "index": 0, "pool": "local", **a_job_entry(name, **fields)}


def a_bundle(*entries: Document, **fields: Any) -> Document:
    return {"pool": "local", "jobs": list(entries) or [a_job_entry()], **fields}
