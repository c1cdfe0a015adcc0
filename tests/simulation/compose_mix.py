"""The `compose` workload: the `mixed` bundle with the fields of compose files, and the invariants checked for it."""

from __future__ import annotations

from tests.simulation import compose_features
from tests.simulation.dependency_laws import DependencyLaws
from tests.simulation.laws import Laws
from tests.simulation.mix import Mix
from tests.simulation.replica_laws import PermissionLaws, PrivateNetworkLaws, StartOrderLaws, VolumeLaws

COMPOSE_LAWS: tuple[type[Laws], ...] = (DependencyLaws, PrivateNetworkLaws, StartOrderLaws, VolumeLaws, PermissionLaws)


class ComposeMix(Mix):
    features = compose_features
