"""Bundles submitted by older `rmctl run` clients also run to completion."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.resources.kinds.bundle import BundleSpec

ENTRY = {
    "jobName": "run",
    "command": ["pg_dump"],
    "env": {},
    "log": {"keepMiB": 2048},
    "requirements": {"requiredCapacity": 0.5, "requiredMemoryMiB": 0, "onRuntimeFailure": "drop"},
}


@pytest.mark.parametrize(
    ("entry", "bundle", "expected"),
    [
        ({}, {"deleteAfterSeconds": 3600}, True),
        ({}, {}, False),
        ({"runToCompletion": False}, {"deleteAfterSeconds": 3600}, False),
        ({"restartOn": "always"}, {"deleteAfterSeconds": 3600}, False),
        ({"jobName": "web"}, {"deleteAfterSeconds": 3600}, False),
    ],
)
def test_only_the_exact_bundle_of_an_older_client_is_recognised(entry: Any, bundle: Any, expected: bool) -> None:
    spec = BundleSpec.model_validate({"pool": "local", "jobs": [{**ENTRY, **entry}], **bundle})
    (job,) = expand("run-3f9c", spec, {})
    assert job.spec.run_to_completion is expected
