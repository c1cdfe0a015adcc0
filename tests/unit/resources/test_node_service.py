"""The node service manifest: node selection and one-line validation errors."""

from __future__ import annotations

import pytest

from rmctl.resources.kinds.manifest_rules import new_value_errors
from rmctl.resources.kinds.node_service import NodeServiceSpec
from rmctl.resources.validation import Invalid, parse

JOB = {"command": ["ship"], "requirements": {"requiredCapacity": 0.1}}
SPEC = {"pools": "all", "job": JOB}


@pytest.mark.req("F29", "F30")
@pytest.mark.parametrize(
    ("fields", "node", "selected"),
    [
        ({}, ("local", "own", {}), True),
        ({"pools": None}, ("default", "own", {}), True),
        ({"pools": None, "pool": None}, ("other", "own", {}), False),
        ({"pools": None, "pool": "local"}, ("local", "own", {}), True),
        ({"pools": None, "pool": "local"}, ("other", "own", {}), False),
        ({"tiers": ["own", "spot"]}, ("local", "spot", {}), True),
        ({"tiers": ["own"]}, ("local", "spot", {}), False),
        ({"nodes": "disk=ssd,!old"}, ("local", "own", {"disk": "ssd"}), True),
        ({"nodes": "disk=ssd,!old"}, ("local", "own", {"disk": "ssd", "old": "1"}), False),
    ],
)
def test_nodes_are_selected_by_pool_tier_and_labels(fields, node, selected):
    assert parse(NodeServiceSpec, {**SPEC, **fields}).selects(*node) is selected


@pytest.mark.req("F37", "F424")
@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"lifecycle": "lazy"}, 'spec.lifecycle: "lazy" is not one of eager'),
        ({"pool": "local"}, "spec: expected either pool: NAME or pools: all"),
        ({"nodes": "disk in ssd"}, "spec.nodes: column 9: expected"),
        ({"update": {"maxUnavailable": 0}}, "spec.update.maxUnavailable: must be >= 1, got 0"),
        ({"job": {**JOB, "schedule": {"cron": "* * * * *"}}}, "spec.job.schedule: a node service runs continuously"),
        ({"job": {**JOB, "count": 2}}, "spec.job.count: a node service runs exactly one job per node"),
        ({"job": {**JOB, "files": {"a": "b"}}}, "spec.job.files: a node service gets its files from a template"),
        (
            {"job": {**JOB, "exclusive": True}},
            "spec.job.exclusive: not supported: a node service runs a single job on each node",
        ),
        ({"job": {**JOB, "jobName": "x"}}, "spec.job.jobName: a node service's jobs are named after their nodes"),
        ({"job": {**JOB, "node": "a"}}, "spec.job.node: use spec.nodes to select nodes by label"),
        ({"job": {**JOB, "restartOn": "failure"}}, 'spec.job.restartOn: "failure" is not one of always'),
        (
            {"job": {**JOB, "requirements": {"requiredCapacity": 1, "onRuntimeFailure": "drop"}}},
            'spec.job.requirements.onRuntimeFailure: "drop" is not allowed',
        ),
        (
            {"job": {**JOB, "requirements": {"requiredCapacity": 1, "maxRestartsPerHour": 3}}},
            "spec.job.requirements.maxRestartsPerHour: not supported: a node service has no restart limit",
        ),
    ],
)
def test_a_validation_error_names_its_field(fields, line):
    with pytest.raises(Invalid) as caught:
        parse(NodeServiceSpec, {**SPEC, **fields})
    assert str(caught.value).startswith(line)


def test_the_service_job_is_validated_like_any_new_job():
    (error,) = new_value_errors(parse(NodeServiceSpec, {**SPEC, "job": {**JOB, "command": ["ship", "${nope}"]}}))
    assert error.path == "spec.job.command[1]"
