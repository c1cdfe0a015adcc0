"""Field validation for user-submitted specs."""

from __future__ import annotations

from rmctl.api.http.write_rules.validation import check_spec
from rmctl.resources.kinds.bundle import BundleSpec
from tests.support.builders import a_bundle, a_job_entry


def test_unknown_fields_are_rejected_or_dropped_depending_on_the_validation_mode():
    spec = a_bundle(a_job_entry(colour="red"), replica=3)
    errors = check_spec("bundle", spec, "Strict").errors
    assert sorted(error.message for error in errors) == [
        "unknown field spec.jobs[0].colour",
        "unknown field spec.replica",
    ]
    assert check_spec("bundle", spec, "Warn").document == a_bundle()
    assert check_spec("bundle", spec, "Ignore") == (a_bundle(), BundleSpec.model_validate(a_bundle()), [], [])


def test_only_unknown_fields_are_dropped():
    _, _, errors, warnings = check_spec("bundle", a_bundle(replica=3, priority="high"), "Warn")
    assert ([error.path for error in errors], warnings) == (["spec.priority"], ["unknown field spec.replica"])


def test_snake_case_field_names_are_accepted_only_in_stored_resources():
    spec = {"pool": "local", "jobs": [{"job_name": "web", "command": ["x"]}]}
    errors = check_spec("bundle", spec, "Strict").errors
    assert "unknown field spec.jobs[0].job_name (did you mean jobName?)" in map(str, errors)
    assert check_spec("bundle", spec, "Strict", new=False) == (spec, BundleSpec.model_validate(spec), [], [])


def test_a_job_field_from_another_tool_gets_its_equivalent():
    entry = {**a_job_entry(), "name": "web", "replicas": 2, "resources": {}}
    errors = check_spec("bundle", a_bundle(entry), "Strict").errors
    assert sorted(error.message for error in errors) == [
        "unknown field spec.jobs[0].name (did you mean jobName?)",
        "unknown field spec.jobs[0].replicas (did you mean count?)",
        "unknown field spec.jobs[0].resources (did you mean requirements?)",
    ]


def test_a_null_field_is_neither_stored_nor_counted_as_set():
    checked = check_spec("bundle", {**a_bundle(), "restartedAt": None}, "Strict")
    assert checked.document == a_bundle()
    assert checked.parsed.model_fields_set == BundleSpec.model_validate(a_bundle()).model_fields_set
