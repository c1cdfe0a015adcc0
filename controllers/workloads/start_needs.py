"""What a job's start needs besides a node."""

from __future__ import annotations

from collections.abc import Callable

from rmctl.controllers.messages import missing_secret
from rmctl.resources.kinds.job import Job


def find_missing_secret(job: Job, has_secret: Callable[[str, str, str | None], bool]) -> str | None:
    """Describe the first secret key that the job lacks, or return None. `has_secret` takes a project, name and key."""
    for path, key in job.spec.secret_keys():
        if not has_secret(job.project, key.secret, key.key):
            return missing_secret(path, job.project, key.secret, key.key)
    return None
