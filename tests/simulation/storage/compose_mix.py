"""The `compose` workload: the `mixed` bundle with the fields of compose files, and the invariants checked for it."""

from __future__ import annotations

from rmctl.resources.kinds.job import Job
from tests.simulation.batch.dependency_laws import DependencyLaws
from tests.simulation.laws import Laws
from tests.simulation.storage import compose_features
from tests.simulation.storage.replica_laws import PermissionLaws, PrivateNetworkLaws, StartOrderLaws, VolumeLaws
from tests.simulation.workloads.mix import Mix

COMPOSE_LAWS: tuple[type[Laws], ...] = (DependencyLaws, PrivateNetworkLaws, StartOrderLaws, VolumeLaws, PermissionLaws)


class ComposeMix(Mix):
    features = compose_features

    def fit_elsewhere(self, jobs: list[Job]) -> bool:
        """Two replicas that each need their own node with the permission may leave no third one."""
        is_cornered = {"private", "permission"} <= self.traits and any(job.spec.role == "backup" for job in jobs)
        return not is_cornered and super().fit_elsewhere(jobs)
