"""Recognises the bundles of `rmctl run` clients that predate `runToCompletion`."""

from __future__ import annotations

from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import JobEntry

KEEP_MIB = 2048


def is_legacy_run(spec: BundleSpec, entry: JobEntry) -> bool:
    """Whether the bundle has exactly the shape that those clients send. An explicit `runToCompletion` rules it out."""
    if entry.job_name != "run" or len(spec.jobs) != 1 or spec.delete_after_seconds is None:
        return False
    given = entry.model_dump(mode="json", by_alias=True, exclude_unset=True)
    return (
        given.keys() <= {"jobName", "command", "image", "node", "env", "log", "requirements"}
        and given.get("log") == {"keepMiB": KEEP_MIB}
        and (given.get("requirements") or {}).get("onRuntimeFailure") == "drop"
    )
