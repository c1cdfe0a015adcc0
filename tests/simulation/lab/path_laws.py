"""A job fails for its `requiredPaths` only if no node that could run it has them, and then it never succeeds."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.resources.kinds.job import Job
from rmctl.store.notifications import ResourceWritten
from tests.simulation.laws import Laws
from tests.simulation.promises import FalseGreen


class PathLaws(Laws):
    def committed(self, notes: Sequence[object]) -> None:
        written = (note.resource for note in notes if isinstance(note, ResourceWritten))
        for job in (each for each in written if isinstance(each, Job) and each.spec.required_paths):
            nodes = set.intersection(*(self.world.mounts[path] for path in job.spec.required_paths))
            if job.status.phase == "completed" and not nodes:
                self.world.fail(FalseGreen(f"{job.ref} has completed, although no node has its paths"))
            if job.status.verdict is not None and job.status.verdict.reason == "NoPath":
                self.world.counts["failures for a path"] += 1
                for name in sorted(name for name in nodes if self.world.node(name).connected_for()):
                    self.world.fail(f"{job.ref} has failed for its paths, although {name} has them")
