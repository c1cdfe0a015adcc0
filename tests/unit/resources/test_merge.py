"""JSON merge patches, three-way merges and field ownership."""

from hypothesis import given
from hypothesis import strategies as st

from rmctl.resources.merge import (
    FieldConflict,
    apply_merge_patch,
    changed,
    conflicts,
    leaves,
    select_paths,
    three_way,
    without_nulls,
    without_paths,
)

KEYS = st.sampled_from(["a", "b", "c"])
DOCUMENTS = st.dictionaries(
    KEYS,
    st.recursive(
        st.integers(0, 2) | st.lists(st.integers(0, 1), max_size=2), lambda x: st.dictionaries(KEYS, x), max_leaves=6
    ),
)


def test_a_merge_patch_merges_objects_replaces_lists_and_removes_by_null():
    """Adapted from the example in RFC 7386."""
    target = {"jobs": [1, 2], "env": {"A": "1", "B": "2"}, "pool": "p"}
    assert apply_merge_patch(target, {"jobs": [3], "env": {"A": None, "C": {"D": None}}, "pool": None}) == {
        "jobs": [3],
        "env": {"B": "2", "C": {}},
    }


def test_apply_removes_only_previously_applied_fields():
    live = {"pool": "p", "priority": 5, "update": {"strategy": "allAtOnce", "readyTimeoutSeconds": 9}}
    last = {"pool": "p", "update": {"strategy": "allAtOnce"}}
    assert three_way(live, last, {"pool": "q"}) == {"pool": "q", "priority": 5, "update": {"readyTimeoutSeconds": 9}}


def test_a_shared_field_survives_when_one_owner_releases_it():
    assert three_way({"a": 1}, {"a": 1}, {}, {"other": {"a": 1}}) == {"a": 1}


def test_an_explicit_empty_object_is_preserved():
    """`resiliencePolicy: {}` requests a backup replica, so removing its last field must not remove the policy."""
    assert three_way({"r": {"sameNode": "forbid"}}, {"r": {"sameNode": "forbid"}}, {"r": {}}) == {"r": {}}
    assert three_way({"r": {"sameNode": "forbid"}}, {"r": {"sameNode": "forbid"}}, {}) == {}
    assert three_way({"r": {"x": 1}}, {}, {"r": {}}) == {"r": {"x": 1}}


def test_a_conflict_names_the_field_and_its_owner():
    live = {"cordoned": True, "pool": "p"}
    others = {"rmctl-verbs": {"cordoned": True}, "agent": {"pool": "p"}}
    assert conflicts(live, {"cordoned": False, "pool": "p"}, others) == (FieldConflict(("cordoned",), "rmctl-verbs"),)


def test_equal_values_and_unowned_fields_do_not_conflict():
    assert conflicts({"a": 1, "b": 2}, {"a": 1, "b": 3}, {"other": {"a": 1}}) == ()


def test_paths_can_be_selected_removed_and_diffed():
    document = {"a": {"b": 1, "c": 2}, "d": []}
    assert select_paths(document, [("a", "b"), ("z",)]) == {"a": {"b": 1}}
    assert without_paths(document, [("a",)]) == {"d": []}
    assert changed(document, {"a": {"b": 1}, "d": [1]}) == {("a", "c"), ("d",)}


def test_nulls_are_stripped_recursively():
    assert without_nulls({"a": None, "b": [{"c": None}], "d": {"e": None}}) == {"b": [{}], "d": {}}


@given(DOCUMENTS, DOCUMENTS)
def test_apply_is_idempotent(live, desired):
    once = three_way(live, {}, desired)
    assert three_way(once, desired, desired) == once


@given(DOCUMENTS, DOCUMENTS, DOCUMENTS)
def test_every_applied_field_appears_in_the_result(live, last, desired):
    merged = leaves(three_way(live, last, desired))
    missing = {p: v for p, v in leaves(desired).items() if v != {} and merged.get(p) != v}
    assert missing == {}


@given(DOCUMENTS)
def test_a_sole_owner_can_remove_every_field(desired):
    assert three_way(three_way({}, {}, desired), desired, {}) == {}
