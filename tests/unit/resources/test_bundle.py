"""Validation and defaults of the bundle manifest."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import Requirements
from rmctl.resources.kinds.reservation import ReservationSpec
from rmctl.resources.validation import Invalid, parse
from tests.support.builders import a_bundle, a_job_entry


def spec(*entries: dict[str, Any], **fields: Any) -> BundleSpec:
    return parse(BundleSpec, a_bundle(*entries, **fields))


def problem(*entries: dict[str, Any], **fields: Any) -> str:
    with pytest.raises(Invalid) as caught:
        spec(*entries, **fields)
    return "; ".join(f"{error.path}: {error.message}" for error in caught.value.errors)


@pytest.mark.req("F51", "F52")
def test_the_replica_count_is_derived_from_the_policy_and_cannot_be_set() -> None:
    assert (spec().replica_count, spec(resiliencePolicy={}).replica_count) == (1, 2)
    assert problem(replicaCount=2).endswith("unknown field spec.replicaCount")


@pytest.mark.req("F58", "F65", "F66", "F421")
@pytest.mark.parametrize(
    ("fields", "mode"), [({}, "auto"), ({"startMode": "auto"}, "auto"), ({"startMode": "manual"}, "manual")]
)
def test_the_start_mode_defaults_to_auto(fields: dict[str, str], mode: str) -> None:
    entry = spec(a_job_entry(**fields)).jobs[0]
    assert entry.start_mode == mode
    written = entry.model_dump(mode="json", by_alias=True, exclude_unset=True)
    assert spec(written).jobs[0] == entry


@pytest.mark.req("F71", "FA62")
@pytest.mark.parametrize("policy", ["preferSpare", "avoidSpare", "drop"])
def test_each_runtime_failure_policy_is_accepted(policy: str) -> None:
    assert (
        spec(a_job_entry(requirements={"onRuntimeFailure": policy})).jobs[0].requirements.on_runtime_failure == policy
    )


@pytest.mark.req("F71")
def test_an_unknown_failure_policy_is_rejected_with_the_valid_choices() -> None:
    message = problem(a_job_entry(requirements={"onRuntimeFailure": "restart"}))
    assert '"restart" is not one of preferSpare, avoidSpare, drop' in message


@pytest.mark.req("F97", "F353")
def test_single_use_needs_exclusive() -> None:
    assert "singleUse: requires exclusive: true" in problem(a_job_entry(singleUse=True)).replace("spec.jobs[0].", "")
    assert spec(a_job_entry(singleUse=True, exclusive=True)).jobs[0].single_use


@pytest.mark.req("F116", "F117")
@pytest.mark.parametrize(("fields", "rule"), [({}, "avoidSpare"), ({"onLaunch": "allowSpare"}, "allowSpare")])
def test_the_launch_rule_avoids_spares_by_default(fields: dict[str, str], rule: str) -> None:
    assert spec(**fields).on_launch == rule


@pytest.mark.req("F116")
def test_an_unknown_launch_rule_is_rejected() -> None:
    assert '"preferSpare" is not one of avoidSpare, allowSpare' in problem(onLaunch="preferSpare")


@pytest.mark.req("F351", "F355")
def test_names_are_unique_and_rules_name_jobs_that_exist() -> None:
    assert 'duplicate jobName "a"' in problem(a_job_entry("a"), a_job_entry("a"))
    assert 'job "gone" not found in this bundle' in problem(a_job_entry("a", coLocateWith=["gone"]))


@pytest.mark.parametrize(
    ("needs", "message"),
    [
        ({"requiredCapabilities": [""]}, "requiredCapabilities[0]: expected lower-case letters"),
        ({"requiredCapabilities": ["a b"]}, "requiredCapabilities[0]: expected lower-case letters"),
        ({"requiredGpuModel": "", "requiredGpuCapacity": 0.5}, "requiredGpuModel: must not be empty"),
        ({"requiredGpuModel": "H100"}, "requiredGpuModel: requires requiredGpuCapacity or the capability"),
        ({"requiredMemoryMiB": 2**63 - 1}, "requiredMemoryMiB: must be <= 1073741824"),
        ({"requiredCores": 2**40}, "requiredCores: must be <= 100000"),
    ],
)
def test_unsatisfiable_requirements_are_rejected(needs: dict[str, Any], message: str) -> None:
    with pytest.raises(Invalid) as caught:
        parse(Requirements, {"requiredCapacity": 1, "onRuntimeFailure": "drop", **needs})
    assert message in "; ".join(f"{error.path}: {error.message}" for error in caught.value.errors)


OUT_OF_RANGE = "must be between 1970-01-01T00:00:00Z and 9999-12-31T00:00:00Z"


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("9999-12-31T23:59:59-10:00", OUT_OF_RANGE),
        ("0001-01-01T00:00:00+10:00", OUT_OF_RANGE),
        ("1969-12-31T23:59:59Z", OUT_OF_RANGE),
        (12345, "expected an RFC 3339 time such as 2026-01-31T12:00:00Z"),
        (1e300, "expected an RFC 3339 time such as 2026-01-31T12:00:00Z"),
        (True, "expected an RFC 3339 time such as 2026-01-31T12:00:00Z"),
        ("2026-01-31", "expected an RFC 3339 time with an offset, such as 2026-01-31T12:00:00Z"),
    ],
)
def test_a_timestamp_must_be_an_rfc_3339_string_in_range(value: Any, message: str) -> None:
    assert problem(startDateTime=value) == f"spec.startDateTime: {message}"
    reserved = {"pool": "p", "devices": [{"class": "gpu", "count": 1}]}
    with pytest.raises(Invalid) as caught:
        parse(ReservationSpec, {**reserved, "end": value})
    assert [error.message for error in caught.value.errors] == [message]


@pytest.mark.parametrize(
    "window", [{"durationSeconds": 2**63 - 1}, {"start": "9999-12-30T00:00:00Z", "durationSeconds": 86401}]
)
def test_a_reservation_cannot_end_after_the_maximum_date(window: dict[str, Any]) -> None:
    with pytest.raises(Invalid) as caught:
        parse(ReservationSpec, {"pool": "p", "devices": [{"class": "gpu", "count": 1}], **window})
    assert [error.path for error in caught.value.errors] == ["spec.durationSeconds"]
