"""`update.haltOnErrors` warns if the rollout has no wait during which it could be judged."""

from __future__ import annotations

import pytest

from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.queries import WriteOptions
from tests.fixtures.controller_fleets import four_cpu_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry


@pytest.mark.parametrize(
    ("update", "undo_within", "warns"),
    [
        ({}, None, True),
        ({"minReadySeconds": 0}, 600, True),
        ({}, 600, False),
        ({"onFailure": "undo"}, None, False),
        ({"minReadySeconds": 30}, None, False),
        ({"canary": 1}, None, False),
        ({"haltOnErrors": False}, None, False),
    ],
)
def test_halt_on_errors_needs_a_wait(fleet, update, undo_within, warns):
    spec = a_bundle(a_job_entry(count=2), update={"haltOnErrors": True, **update})
    manifest = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec}
    options = WriteOptions("rmctl", undo_timeout_seconds=undo_within)
    (result,) = fleet.store.write(lambda tx: batch.apply(tx, [read(manifest)], options))
    assert any("haltOnErrors" in warning for warning in result.warnings) == warns
