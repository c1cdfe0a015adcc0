"""The spare pool manifest: each validation error is one line that names the field."""

from __future__ import annotations

import pytest

from rmctl.resources.kinds.spare_pool import SpareChange, SparePoolSpec, changes, fields_of
from rmctl.resources.validation import Invalid, parse

SHAPE = {"instanceType": "m5.large", "region": "eu-central-1"}
SPEC = {"pool": "tv", "targetCount": 2, "shape": SHAPE}


@pytest.mark.req("F216", "F217", "F223")
def test_only_pool_count_and_shape_are_required():
    spec = parse(SparePoolSpec, SPEC)
    assert (spec.warm_for, spec.reserved_for, spec.exclusive) == ((), (), False)
    parse(SparePoolSpec, {**SPEC, "warmFor": ["encode"], "reservedFor": ["web"], "exclusive": True})


@pytest.mark.req("FA41")
@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"exclusive": True}, "spec.exclusive: requires reservedFor: without a template, no job could use the spares"),
        ({"warmFor": ["a", "b", "a"]}, 'spec.warmFor: duplicate value "a"'),
        (
            {"reservedFor": "encode"},
            'spec.reservedFor: expected a list, got string "encode"; put the items in brackets',
        ),
        ({"targetCount": -1}, "spec.targetCount: must be >= 0, got -1"),
        ({"targetCount": 1001}, "spec.targetCount: must be <= 1000, got 1001"),
        ({"targetCount": 1.5}, "spec.targetCount: expected an integer, got 1.5"),
        ({"shape": {"instanceType": "m5.large"}}, "spec.shape.region: required"),
        ({"target": 2}, "unknown field spec.target (did you mean targetCount?)"),
    ],
)
def test_a_validation_error_names_its_field(fields, line):
    with pytest.raises(Invalid) as caught:
        parse(SparePoolSpec, {**SPEC, **fields})
    assert str(caught.value) == line


@pytest.mark.req("F233")
def test_only_modified_fields_are_listed_as_changes():
    before, after = (
        fields_of(parse(SparePoolSpec, {**SPEC, **overrides})) for overrides in ({}, {"targetCount": 1, "pool": "tv"})
    )
    assert changes(before, after) == (SpareChange(field="targetCount", before=2, after=1),)
    assert changes(after, after) == ()
