"""The EC2 and OCI clients report the console output and termination reason of a failed instance."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.providers.machines.cloud import EFFECT_TAG, MAX_CONSOLE_CHARS, CallFailed, Cloud
from tests.support.cloud_sites import EC2_BUSY, OCI_BUSY, OCI_NOT_AUTHORIZED, Reply, oci_error
from tests.support.cloud_stage import Clouds, CloudStage, cloud_stage

BOTH = pytest.mark.parametrize("stage", ["aws", "oci"], indirect=True)
AWS = pytest.mark.parametrize("stage", ["aws"], indirect=True)
OCI = pytest.mark.parametrize("stage", ["oci"], indirect=True)


@pytest.fixture
def stage(request: pytest.FixtureRequest, tmp_path: Path, clouds: Clouds) -> Iterator[CloudStage]:
    with cloud_stage(request.param, tmp_path, clouds) as instance:
        yield instance


@pytest.fixture
def cloud(stage: CloudStage, clouds: Clouds) -> Cloud:
    return clouds.client(stage.kind)


def launch(stage: CloudStage, cloud: Cloud, token: str = "first", **fields: Any) -> str:  # noqa: S107
    machine = cloud.launch(token, stage.request(**fields), {EFFECT_TAG: token})
    assert machine.exists
    return machine.provider_id.partition("/")[2]


def failure(call: Any, *arguments: Any) -> tuple[str, str]:
    with pytest.raises(CallFailed) as raised:
        call(*arguments)
    return raised.value.kind, str(raised.value)


@BOTH
def test_the_console_output_is_the_end_of_the_boot_log(stage: CloudStage, cloud: Cloud) -> None:
    machine = launch(stage, cloud)
    assert cloud.console_output(stage.region, machine) == ""
    stage.site.console = "kernel: booting\n" * 10_000 + "cloud-init: échec\n"
    assert cloud.console_output(stage.region, machine) == stage.site.console[-MAX_CONSOLE_CHARS:]
    assert failure(cloud.console_output, stage.region, "i-0123456789abcdef0")[0] == "NOT_FOUND"


@AWS
def test_an_instance_without_a_live_console_returns_its_buffered_output(stage: CloudStage, cloud: Cloud) -> None:
    stage.site.nitro, stage.site.console = False, "booting\n"
    assert cloud.console_output(stage.region, launch(stage, cloud)) == "booting\n"


@OCI
def test_a_console_history_is_deleted_whether_or_not_the_capture_succeeds(stage: CloudStage, clouds: Clouds) -> None:
    cloud = clouds.client("oci", capture_seconds=0)
    machine = launch(stage, cloud)
    cloud.console_output(stage.region, machine)
    stage.site.capture_state = "GETTING-HISTORY"
    assert failure(cloud.console_output, stage.region, machine) == (
        "LATER",
        "oci did not capture the console within 0s",
    )
    stage.site.capture_state = "FAILED"
    assert failure(cloud.console_output, stage.region, machine) == ("LATER", "oci failed to capture the console")
    assert stage.site.histories == {}


@BOTH
def test_a_launch_that_fails_after_its_response_has_a_reason_and_a_message(stage: CloudStage, cloud: Cloud) -> None:
    expected = {
        "NO_CAPACITY": ("Server.InsufficientInstanceCapacity: ended", "InternalError: Out of host capacity."),
        "QUOTA": ("Client.VolumeLimitExceeded: ended", "LimitExceeded: The limit is reached."),
        "INVALID": ("Client.InternalError: ended", "InvalidParameter: A parameter is not valid."),
        "TERMINATED": ("Server.InternalError: ended", "InternalError: An internal error occurred."),
    }
    for reason, messages in expected.items():
        stage.site.late_failures[stage.request().zone] = reason
        machine = cloud.find(stage.region, launch(stage, cloud, reason))
        assert (machine.state, machine.reason, machine.message) == ("ended", reason, messages[stage.kind == "oci"])


@OCI
def test_the_reason_is_known_while_the_instance_is_still_terminating(stage: CloudStage, cloud: Cloud) -> None:
    name = launch(stage, cloud)
    stage.world.end(name, "NO_CAPACITY", shutdown_seconds=10)
    machine = cloud.find(stage.region, name)
    assert (machine.state, machine.reason) == ("ending", "NO_CAPACITY")


@OCI
def test_throttled_work_requests_delay_the_reasons_but_not_the_list(stage: CloudStage, cloud: Cloud) -> None:
    """By default, the SDK's circuit breaker opens after ten throttled responses and raises its own error."""
    stage.site.late_failures["AD-1"] = "NO_CAPACITY"
    for number in range(3):
        launch(stage, cloud, str(number))
    stage.site.errors["GET workRequests"] = oci_error(429, "TooManyRequests", "Too many requests.")
    for _ in range(12):
        assert [(machine.state, machine.reason) for machine in cloud.list_all(stage.region, {})] == [
            ("ended", None)
        ] * 3
    assert [call for call, _ in stage.site.requests].count("GET workRequests") == 12
    stage.site.errors.clear()
    assert [machine.reason for machine in cloud.list_all(stage.region, {})] == ["NO_CAPACITY"] * 3


@BOTH
def test_the_termination_of_a_busy_instance_can_be_retried(stage: CloudStage, cloud: Cloud) -> None:
    machine = launch(stage, cloud)
    stage.site.termination_errors.append(OCI_BUSY if stage.kind == "oci" else EC2_BUSY)
    assert failure(cloud.terminate, stage.region, machine)[0] == "LATER"
    cloud.terminate(stage.region, machine)
    assert stage.world.live_instances == []


@OCI
def test_an_instance_that_may_not_be_terminated_is_still_found(stage: CloudStage, cloud: Cloud) -> None:
    machine = launch(stage, cloud)
    stage.site.termination_errors.append(OCI_NOT_AUTHORIZED)
    assert failure(cloud.terminate, stage.region, machine)[0] == "NOT_FOUND"
    assert cloud.find(stage.region, machine).state == "running"


@OCI
def test_an_undocumented_error_of_the_oci_sdk_is_a_failed_call(stage: CloudStage, cloud: Cloud) -> None:
    stage.site.canned_replies.append(Reply(200, b"7", {"Content-Type": "application/json"}))
    assert failure(cloud.list_all, stage.region, {}) == ("UNKNOWN", "the oci SDK failed with TypeError")


@AWS
def test_an_undocumented_error_of_boto3_is_a_failed_call(stage: CloudStage, clouds: Clouds, tmp_path: Path) -> None:
    credentials = tmp_path / "credentials"
    credentials.write_text(f"[tests]\ncredential_process = {tmp_path / 'missing'}\n")
    cloud = clouds.client("aws", credentials=credentials)
    assert failure(cloud.list_all, stage.region, {}) == ("UNKNOWN", "the aws SDK failed with FileNotFoundError")
