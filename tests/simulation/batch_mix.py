"""The `batch` workload: the `mixed` bundle with batch features, and the invariants that are checked for it."""

from __future__ import annotations

from tests.simulation import batch_features
from tests.simulation.array_laws import ArrayLaws
from tests.simulation.blob_laws import BlobLaws
from tests.simulation.dependency_laws import DependencyLaws
from tests.simulation.gang_laws import GangLaws
from tests.simulation.laws import Laws
from tests.simulation.mix import Mix
from tests.simulation.queue_laws import QueueLaws
from tests.simulation.time_limit_laws import TimeLimitLaws

LAWS: tuple[type[Laws], ...] = (
    TimeLimitLaws,
    DependencyLaws,
    GangLaws,
    BlobLaws,
    ArrayLaws,
    QueueLaws,
)  # fmt: skip


class BatchMix(Mix):
    features = batch_features
