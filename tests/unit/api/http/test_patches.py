"""Merge patches, strategic merge patches and JSON patches."""

import pytest

from rmctl.api.http.problems import Problem
from rmctl.api.http.resources.patches import JSON, MERGE, STRATEGIC, merge_keys, read_change
from rmctl.resources.registry import BY_NAME

DOCUMENT = {"spec": {"pool": "p", "jobs": [1, 2]}}
TIERS = {"spec": {"tiers": [{"name": "a"}, {"name": "b"}]}}


@pytest.mark.parametrize(
    ("media", "patch", "after"),
    [
        (MERGE, {"spec": {"pool": None, "jobs": [3]}}, {"spec": {"jobs": [3]}}),
        (STRATEGIC, {"spec": {"$setElementOrder/jobs": [], "jobs": [3]}}, {"spec": {"pool": "p", "jobs": [3]}}),
        (JSON, [{"op": "replace", "path": "/spec/jobs/0", "value": 9}], {"spec": {"pool": "p", "jobs": [9, 2]}}),
        (JSON, [{"op": "test", "path": "/spec/pool", "value": "p"}], DOCUMENT),
    ],
)
def test_a_patch_changes_the_document(media, patch, after):
    assert read_change(media, patch)(DOCUMENT) == after


@pytest.mark.parametrize(
    ("media", "patch", "code", "message"),
    [
        (MERGE, [], 400, "a merge patch must be an object, got a list"),
        (JSON, {}, 400, "a JSON patch must be a list of up to 1000 operations"),
        (JSON, [{"op": "spin", "path": "/a"}], 400, "invalid JSON patch: Unknown operation 'spin'"),
        (JSON, [{"op": "test", "path": "/spec/pool", "value": "q"}], 422, "operation 0: the test failed"),
        (JSON, [{"op": "replace", "path": "", "value": 1}], 422, "the result is not an object"),
        (STRATEGIC, {"$patch": "x"}, 400, "$patch: must be merge, replace or delete"),
    ],
)
def test_an_invalid_patch_is_rejected(media, patch, code, message):
    with pytest.raises(Problem) as raised:
        read_change(media, patch)(DOCUMENT)
    assert (raised.value.code, raised.value.message) == (code, message)


def test_a_strategic_patch_merges_lists_by_the_kinds_merge_keys():
    patch = {"spec": {"tiers": [{"name": "b", "region": "r"}]}}
    merged = read_change(STRATEGIC, patch, merge_keys(BY_NAME["pool"]))(TIERS)
    assert merged == {"spec": {"tiers": [{"name": "a"}, {"name": "b", "region": "r"}]}}
    assert merge_keys(BY_NAME["bundle"]) == {("spec", "jobs"): "jobName", ("status", "conditions"): "type"}


@pytest.mark.slow
def test_a_json_patch_cannot_grow_a_document_without_limit():
    """Copying a list into itself doubles it each time."""
    patch = [{"op": "copy", "from": "/spec", "path": f"/spec/{n}"} for n in range(30)]
    with pytest.raises(Problem, match="the result is larger than 2097152 bytes"):
        read_change(JSON, patch)(DOCUMENT)
