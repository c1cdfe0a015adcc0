"""Which Ready messages explain why a deletion has not finished."""

from __future__ import annotations

import pytest

from rmctl.resources.status.health import ResourceHealth, WireCondition, assess


@pytest.mark.parametrize(
    ("kind", "status", "is_shown"), [("cluster", "False", True), ("cluster", "True", False), ("pool", "False", False)]
)
def test_only_an_unready_custom_resource_explains_its_deletion_with_its_own_reason(kind, status, is_shown) -> None:
    ready = WireCondition("Ready", status, "HasDependents", "a database depends on it")
    assert assess(kind, [ready], deleting=True) == ResourceHealth(
        kind, "False", "Deleting", ready.message if is_shown else ""
    )
