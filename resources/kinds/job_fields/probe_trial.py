"""The result of trying a changed probe on a running instance."""

from __future__ import annotations

from typing import Literal

from rmctl.resources.model import Frozen

TrialState = Literal["trying", "passed", "failed", "unknown", "skipped"]


class ProbeTrial(Frozen):
    """How the spec's probes fare on an instance that was started with others."""

    probes: str
    """A digest of the spec's probes."""
    version: str
    """A digest of the rest of the job's version."""
    generation: int
    """The job's generation when the trial began."""
    state: TrialState
    """`failed`: a new probe fails while the old one passes. `unknown`: there is no result. `skipped`: the probes were
    changed before the server was upgraded."""
    message: str = ""
    """Why the probe fails, or why there is no result."""
