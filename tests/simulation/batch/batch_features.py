"""The features of the `batch` profile: those of `mixed`, followed by those of each batch feature's own module."""

from __future__ import annotations

from tests.simulation.batch import (
    array_features,
    blob_features,
    dependency_features,
    gang_features,
    queue_features,
    time_limit_features,
)
from tests.simulation.workloads import features

MODULES = (
    features,
    time_limit_features,
    blob_features,
    array_features,
    gang_features,
    queue_features,
    dependency_features,
)
"""Each has `TRAITS` and `ACTIONS`, as described in features.py. A trait may require the traits of earlier modules."""
TRAITS = [trait for module in MODULES for trait in module.TRAITS]
ACTIONS = [action for module in MODULES for action in module.ACTIONS]
