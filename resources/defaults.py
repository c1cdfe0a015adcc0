"""The values that a bundle or node service gets for the fields it omits, and how a job entry overrides its template.

The functions work on documents, because stored specs hold only what was applied. The module imports no models, so the
CLI can use it without loading pydantic.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

DEFAULT_POOL = "default"
DEFAULT_REQUIREMENTS: Mapping[str, Any] = {"requiredCapacity": 0.1, "onRuntimeFailure": "avoidSpare"}
"""Written into each job's spec instead of being defaults of `Requirements`: run fingerprints omit a model's defaults,
so a job that states one of these values would get a new fingerprint, and restart."""
MERGED_BY_NAME = ("env", "files")


def pool_of(kind: str, spec: Mapping[str, Any]) -> str:
    """The pool that a spec names or defaults to. Empty if it belongs to no single pool."""
    has_default = kind == "bundle" or (kind == "node-service" and not spec.get("pools"))
    pool = spec.get("pool")
    return pool if isinstance(pool, str) else DEFAULT_POOL if has_default else ""


def over_template(entry: Mapping[str, Any], template: Mapping[str, Any]) -> dict[str, Any]:
    """A job entry merged over its template, without defaults.

    Each field of the entry replaces the template's as a whole, except that `env` and `files` are merged by name, and
    that a template's value for one of `DEFAULT_REQUIREMENTS` is kept unless the entry sets that requirement itself.
    """
    merged = {**template, **entry}
    for field in MERGED_BY_NAME:
        if field in template and field in entry:
            merged[field] = {**template[field], **entry[field]}
    if "requirements" in template and "requirements" in entry:
        inherited = {name: value for name, value in template["requirements"].items() if name in DEFAULT_REQUIREMENTS}
        own = entry["requirements"]
        merged["requirements"] = {**inherited, **own}
    return merged


def with_defaults(entry: Mapping[str, Any]) -> dict[str, Any]:
    """A merged job entry with the requirements that neither it nor its template sets."""
    own = entry.get("requirements", {})
    return {**entry, "requirements": {**DEFAULT_REQUIREMENTS, **own}}


def service_entry(name: str, job: Mapping[str, Any]) -> dict[str, Any]:
    """The job of a node service as an entry of a bundle.

    A service with its own requirements does not inherit `onRuntimeFailure`, so its template may say `drop`.
    """
    entry = {**job, "jobName": name, "restartOn": "always"}
    if "requirements" in job:
        entry["requirements"] = {"onRuntimeFailure": DEFAULT_REQUIREMENTS["onRuntimeFailure"], **job["requirements"]}
    return entry
