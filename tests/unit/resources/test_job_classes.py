"""Which jobs are finite work, which serve, and which are neither."""

from __future__ import annotations

import pytest

from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.resources.job_classes import JobClass, classify
from rmctl.resources.kinds.bundle import BundleSpec
from tests.support.builders import a_bundle, a_job_entry

PROBE = {"readiness": {"exec": ["true"]}}
ROUTE = {"routes": [{"host": "a.example.com"}], "requirements": {"requiredHostPorts": ["8080/tcp"]}}


@pytest.mark.parametrize(
    ("fields", "awaited", "expected"),
    [
        ({}, (), JobClass.PLAIN),
        ({"endDateTime": "2040-01-01T00:00:00Z"}, (), JobClass.PLAIN),
        ({"requirements": {"onRuntimeFailure": "drop"}}, (), JobClass.PLAIN),
        ({"restartOn": "always"}, ("a",), JobClass.PLAIN),
        (PROBE, ("other",), JobClass.SERVING),
        ({"liveness": {"exec": ["true"]}}, (), JobClass.SERVING),
        (ROUTE, (), JobClass.SERVING),
        ({"address": "front"}, (), JobClass.SERVING),
        (PROBE, ("a",), JobClass.FINITE),
        (PROBE | {"runToCompletion": True}, (), JobClass.FINITE),
        ({"timeLimitSeconds": 60}, (), JobClass.FINITE),
        ({"schedule": {"cron": "* * * * *"}}, (), JobClass.FINITE),
        ({"tasks": 2}, (), JobClass.FINITE),
    ],
)
def test_the_class_of_a_job(fields, awaited, expected) -> None:
    (job,) = expand("b", BundleSpec.model_validate(a_bundle(a_job_entry("a", **fields))), {})
    assert classify(job.spec, awaited) is expected
