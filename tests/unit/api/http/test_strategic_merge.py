"""Strategic merge patches: lists with a merge key are merged, and all other lists are replaced."""

import pytest

from rmctl.api.http.resources.strategic_merge import BadPatch, apply_strategic_patch

KEYS = {("jobs",): "jobName"}
DB, WEB = {"jobName": "db", "env": {"A": "1"}, "command": ["db"]}, {"jobName": "web", "command": ["web", "-v"]}
BOTH = {"jobs": [DB, WEB], "windows": [{"cron": "a"}, {"cron": "b"}], "zones": ["a", "b"]}


@pytest.mark.parametrize(
    ("patch", "after"),
    [
        ({"jobs": [{"jobName": "web", "command": ["new"]}]}, {"jobs": [DB, {"jobName": "web", "command": ["new"]}]}),
        ({"jobs": [{"jobName": "db", "env": {"A": None, "B": "2"}}]}, {"jobs": [{**DB, "env": {"B": "2"}}, WEB]}),
        ({"jobs": [{"jobName": "new", "env": {"A": None}}]}, {"jobs": [DB, WEB, {"jobName": "new", "env": {}}]}),
        ({"jobs": []}, {}),
        ({"jobs": [{"jobName": "db", "$patch": "delete"}]}, {"jobs": [WEB]}),
        ({"jobs": [{"$patch": "replace", "jobName": "db"}]}, {"jobs": [{"jobName": "db"}, WEB]}),
        ({"jobs": [{"$patch": "replace"}, WEB]}, {"jobs": [WEB]}),
        ({"$setElementOrder/jobs": [{"jobName": "web"}, {"jobName": "db"}]}, {"jobs": [WEB, DB]}),
        ({"$setElementOrder/jobs": [{"jobName": "web"}], "jobs": [{**DB, "$patch": "delete"}]}, {"jobs": [WEB]}),
        ({"zones": ["b"], "windows": [{"cron": "x"}]}, {"zones": ["b"], "windows": [{"cron": "x"}]}),
    ],
)
def test_a_patch_changes_only_the_items_that_it_names(patch, after):
    assert apply_strategic_patch(BOTH, patch, KEYS) == {**BOTH, **after}


@pytest.mark.parametrize(
    ("patch", "after"),
    [
        ({"$patch": "replace", "strategy": "x"}, {"strategy": "x"}),
        ({"$patch": "delete"}, {}),
        ({"$retainKeys": ["strategy"], "strategy": "x"}, {"strategy": "x"}),
        ({"strategy": "x"}, {"strategy": "x", "seconds": 5}),
    ],
)
def test_an_object_is_merged_unless_a_directive_says_otherwise(patch, after):
    document = {"update": {"strategy": "old", "seconds": 5}}
    assert apply_strategic_patch(document, {"update": patch}, {}) == {"update": after}


@pytest.mark.parametrize(
    ("patch", "message"),
    [
        ({"jobs": [WEB, {"command": ["x"]}]}, "jobs[1].jobName: required in a strategic merge patch"),
        ({"jobs": ["web"]}, "jobs[0].jobName: required in a strategic merge patch"),
        ({"windows": [{"$patch": "delete", "cron": "a"}]}, "windows[0].$patch: this list has no merge key"),
        ({"$patch": "remove"}, "$patch: must be merge, replace or delete"),
        ({"$deleteFromPrimitiveList/zones": ["a"]}, "$deleteFromPrimitiveList/zones: not supported"),
        ({"$retainKeys": "jobs"}, "$retainKeys: must be a list of field names"),
    ],
)
def test_a_malformed_or_ambiguous_patch_is_rejected(patch, message):
    with pytest.raises(BadPatch) as raised:
        apply_strategic_patch(BOTH, patch, KEYS)
    assert str(raised.value).startswith(message)
