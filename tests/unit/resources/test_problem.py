"""Which conditions count as problems for alerting."""

import pytest

from rmctl.resources.conditions import condition
from rmctl.resources.names import Ref
from rmctl.resources.registry import BY_NAME
from tests.support.indexed import problems_of


def problems_with(kind, *conditions, deleting=False):
    """Returns (condition, reason) for each problem of a resource with these conditions."""
    definition = BY_NAME[kind]
    resource = definition.resource(
        ref=Ref(kind, "x", "default"),
        uid="u-1",
        generation=1,
        resource_version=1,
        spec=definition.spec.model_construct(),
        status=definition.status(conditions=conditions),
        document={},
        created_at=0.0,
        deletion_timestamp=1.0 if deleting else None,
    )
    return [(problem.condition, problem.reason) for problem in problems_of(resource)]


def test_abnormal_conditions_are_problems():
    conditions = (condition("Ready", False, "Lost"), condition("Schedulable", True, "Open"))
    assert problems_with("node", *conditions, condition("Unhealthy", True, "BlackHole")) == [
        ("Ready", "Lost"),
        ("Unhealthy", "BlackHole"),
    ]
    assert problems_with("node", *conditions, deleting=True) == [("Ready", "Deleting")]


@pytest.mark.parametrize(("kind", "reason"), [("migration", "Aborted"), ("migration", "Lost"), ("drain", "Cancelled")])
def test_a_finished_resource_has_no_problems(kind, reason):
    assert problems_with(kind, condition("Ready", False, reason), condition("Stalled", True, reason)) == []


def test_a_drain_that_has_left_jobs_behind_is_a_problem():
    conditions = (condition("Ready", False, "Partial"), condition("Stalled", True, "Partial"))
    assert problems_with("drain", *conditions) == [("Ready", "Partial"), ("Stalled", "Partial")]
