"""What is known about each version of an entry, shared by bundles and node services."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from pydantic import Field

from rmctl.resources.model import Frozen, Int, Text

VersionState = Literal["unknown", "unproven", "failed", "proven"]


class VersionRecord(Frozen):
    """One version of a service's entry. A change that restarts or reloads it, or alters a probe, makes a new one."""

    entry: str
    """The name of the entry or node service."""
    version: str
    """A digest of the version."""
    job_versions: tuple[str, ...] = ()
    """The digests by which its jobs are recognized."""
    current: bool = True
    """Whether the spec asks for this version."""
    generations: dict[Text, tuple[Int, ...]] = Field(default_factory=dict)
    """The recent generations that had the version, for each KIND/NAME whose change has deployed it."""
    deployed_by: dict[Text, Int] = Field(default_factory=dict)
    """The generations that last deployed it, by KIND/NAME."""
    state: VersionState = "unproven"
    """`proven`: a job has been ready with it for a minute. `failed`: a job has crash-looped before that. `unknown`: it
    is older than its record, so it is never marked as failed."""
    failure: str = ""
    """For `failed`, how the job last exited."""
    probe_failure: str = ""
    """Why its changed probe has failed on a running instance. It is cleared once the probe has passed."""
    probe_failing: bool = False
    """Whether a job is reporting that failure for the version's latest deploy."""
    request_failure: str = ""
    """How it has failed clearly more requests than its predecessor. It is cleared once the version serves well."""
    failing_runs: tuple[str, ...] = ()
    """The `runFingerprint` of the jobs that had the version then. They may be updated even if no peer is ready."""
    unjudged: str = ""
    """Why its latest rollout has completed without a verdict on its requests, although they were watched."""

    @property
    def is_marked(self) -> bool:
        return self.state == "failed" or bool(self.probe_failure or self.request_failure)


def condemned_runs(records: Iterable[VersionRecord] | None) -> set[str]:
    """Return the run fingerprints whose versions have failed clearly more requests than their predecessors."""
    return {run for record in records or () for run in record.failing_runs}
