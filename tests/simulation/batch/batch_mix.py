"""The `batch` workload: the `mixed` bundle with batch features, and the invariants that are checked for it."""

from __future__ import annotations

from tests.simulation.batch import batch_features
from tests.simulation.batch.array_laws import ArrayLaws
from tests.simulation.batch.blob_laws import BlobLaws
from tests.simulation.batch.dependency_laws import DependencyLaws
from tests.simulation.batch.gang_laws import GangLaws
from tests.simulation.batch.queue_laws import QueueLaws
from tests.simulation.batch.time_limit_laws import TimeLimitLaws
from tests.simulation.laws import Laws
from tests.simulation.workloads.mix import Mix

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
