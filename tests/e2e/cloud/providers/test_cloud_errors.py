"""Classification of the EC2 and OCI errors that the real SDKs raise over HTTP."""

from __future__ import annotations

import base64
import json
import socket
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import pytest

from rmctl.resources.kinds.pool import RootVolume
from rmctl.store import effects, events
from tests.fixtures.providers import aws_stage, oci_stage  # noqa: F401
from tests.support.cloud_sites import Ec2, Reply, ec2_error, served
from tests.support.cloud_stage import SECRET_KEY, CloudStage, join_token, private_key

UNKNOWN, LATER = "indeterminate", "pending"
EC2 = [
    *(
        (500, code, "NO_CAPACITY")
        for code in (
            "InsufficientInstanceCapacity",
            "InsufficientCapacity",
            "InsufficientHostCapacity",
            "InsufficientReservedInstanceCapacity",
            "InsufficientVolumeCapacity",
            "InsufficientAddressCapacity",
        )
    ),
    (400, "UnfulfillableCapacity", "NO_CAPACITY"),
    (400, "ReservationCapacityExceeded", "NO_CAPACITY"),
    (400, "InsufficientCapacityOnHost", "NO_CAPACITY"),
    (400, "SpotMaxPriceTooLow", "NO_CAPACITY"),
    (400, "InsufficientFreeAddressesInSubnet", "SUBNET_FULL"),
    (400, "Unsupported", "NOT_OFFERED"),
    (400, "VolumeTypeNotAvailableInZone", "NOT_OFFERED"),
    (400, "MaxSpotInstanceCountExceeded", "QUOTA"),
    (400, "VcpuLimitExceeded", "QUOTA"),
    (400, "InstanceLimitExceeded", "QUOTA"),
    (400, "VolumeLimitExceeded", "QUOTA"),
    (400, "MaxIOPSLimitExceeded", "QUOTA"),
    (400, "PendingVerification", "CREDENTIALS"),
    (401, "OptInRequired", "CREDENTIALS"),
    (403, "Blocked", "CREDENTIALS"),
    (403, "InvalidClientTokenId", "CREDENTIALS"),
    (401, "AuthFailure", "CREDENTIALS"),
    (403, "AuthFailure.ServiceLinkedRoleCreationNotPermitted", "CREDENTIALS"),
    (403, "UnauthorizedOperation", "CREDENTIALS"),
    (403, "SignatureDoesNotMatch", "CREDENTIALS"),
    (400, "ExpiredToken", "CREDENTIALS"),
    (400, "RequestExpired", "CREDENTIALS"),
    (503, "RequestLimitExceeded", LATER),
    (400, "Throttling", LATER),
    (400, "EC2ThrottledException", LATER),
    (400, "InvalidAMIID.NotFound", "INVALID"),
    (400, "InvalidSubnetID.NotFound", "INVALID"),
    (400, "InvalidGroup.NotFound", "INVALID"),
    (400, "InvalidKeyPair.NotFound", "INVALID"),
    (400, "InvalidParameterValue", "INVALID"),
    (400, "MissingParameter", "INVALID"),
    (400, "InvalidBlockDeviceMapping", "INVALID"),
    (400, "InvalidClientToken", "INVALID"),
    (400, "TagLimitExceeded", "INVALID"),
    (400, "UnsupportedOperation", "INVALID"),
    (400, "IdempotentInstanceTerminated", "TERMINATED"),
    (400, "IdempotentParameterMismatch", UNKNOWN),
    (500, "InternalError", UNKNOWN),
    (500, "InternalFailure", UNKNOWN),
    (500, "ServerInternal", UNKNOWN),
    (503, "Unavailable", UNKNOWN),
    (503, "ServiceUnavailable", UNKNOWN),
    (400, "SomethingNew", "INVALID"),
    (502, "SomethingNew", UNKNOWN),
]
OCI = [
    (500, "InternalError", "Out of host capacity.", "NO_CAPACITY"),
    (500, "InternalError", "Out of capacity for shape VM.Standard.A1.Flex in availability domain AD-1.", "NO_CAPACITY"),
    (500, "OutOfHostCapacity", "", "NO_CAPACITY"),
    (500, "InternalError", "An internal error occurred.", UNKNOWN),
    (400, "LimitExceeded", "", "QUOTA"),
    (400, "QuotaExceeded", "", "QUOTA"),
    (401, "NotAuthenticated", "", "CREDENTIALS"),
    (403, "NotAuthorized", "", "CREDENTIALS"),
    (403, "NotAllowed", "", "CREDENTIALS"),
    (403, "SignUpRequired", "", "CREDENTIALS"),
    (404, "NotAuthorizedOrNotFound", "", "INVALID"),
    (400, "RelatedResourceNotAuthorizedOrNotFound", "", "INVALID"),
    (400, "InvalidParameter", "", "INVALID"),
    (400, "MissingParameter", "", "INVALID"),
    (400, "CannotParseRequest", "", "INVALID"),
    (409, "IncorrectState", "", LATER),
    (409, "LockConflict", "", LATER),
    (409, "ExternalServerIncorrectState", "", UNKNOWN),
    (409, "InvalidatedRetryToken", "", UNKNOWN),
    (409, "Conflict", "", "INVALID"),
    (429, "TooManyRequests", "", LATER),
    (503, "ServiceUnavailable", "", UNKNOWN),
]


@pytest.fixture(params=["aws", "oci"])
def either(request: pytest.FixtureRequest) -> CloudStage:
    stage: CloudStage = request.getfixturevalue(request.param)
    return stage


def launch_outcome(stage: CloudStage, reply: Reply, number: int) -> str:
    """Launch with this reply. Return the error code if it is rejected, or the effect's state if it is still open."""
    assert stage.site is not None
    stage.site.canned_replies.append(reply)
    stage.launch(number)
    stage.attempt()
    run = stage.get_effect(f"run/{number}")
    stage.store.write(lambda tx: effects.abandon_all(tx, stage.node.uid, "the next case begins"))
    return (run.code if run.final else None) or run.state


def as_json(status: int, value: object) -> Reply:
    return Reply(status, json.dumps(value).encode(), {"Content-Type": "application/json"})


def test_every_ec2_error_is_classified(aws: CloudStage) -> None:
    """Each case gets a fresh server, because the driver backs off from a region that is throttling requests."""
    actual = []
    for number, (status, code, _) in enumerate(EC2, start=1):
        aws.restart()
        actual.append((status, code, launch_outcome(aws, ec2_error(status, code, "message"), number)))
    assert actual == EC2


def test_every_oci_error_is_classified(oci: CloudStage) -> None:
    actual = []
    for number, (status, code, message, _) in enumerate(OCI, start=1):
        oci.restart()
        reply = as_json(status, {"code": code, "message": message})
        actual.append((status, code, message, launch_outcome(oci, reply, number)))
    assert actual == OCI


def test_a_proxy_response_is_classified_by_its_status(either: CloudStage) -> None:
    page = Reply(502, b"<html>Bad gateway</html>", {"Content-Type": "text/html"})
    assert launch_outcome(either, page, 1) == UNKNOWN


PAGE = b"<!doctype html>\n<html lang=en><title>500 Internal Server Error</title><p>Sorry</html>"


@pytest.mark.parametrize(("status", "page"), [(500, PAGE), (200, PAGE), (200, b'{"sorry": true}')])
def test_a_non_api_response_produces_a_short_error(either: CloudStage, status: int, page: bytes) -> None:
    assert either.site is not None
    either.site.canned_replies.append(Reply(status, page, {"Content-Type": "text/html"}))
    either.launch()
    either.attempt()
    sentence = f"{either.kind} sent a response that is not from its API: check the region and endpoint"
    assert (either.get_effect().state, either.get_effect().error) == (UNKNOWN, sentence)


def test_retrying_a_timed_out_launch_creates_one_instance(either: CloudStage) -> None:
    assert either.site is not None
    either.restart(read_seconds=0.2)
    either.site.silent.set()
    either.launch()
    either.attempt()
    assert either.get_effect().state == UNKNOWN
    either.site.silent.clear()
    either.restart()
    assert (either.finish().state, len(either.world.instances)) == ("applied", 1)


def test_an_unreachable_provider_is_retried_later(aws: CloudStage) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    aws.restart(endpoint=f"http://127.0.0.1:{port}")
    aws.launch()
    aws.attempt()
    error = f"cannot reach http://127.0.0.1:{port}/: check the region and the server's network"
    assert (aws.get_effect().state, aws.get_effect().error) == (LATER, error)


def test_errors_contain_no_credentials_or_join_tokens(
    either: CloudStage, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    """The provider echoes the entire request in its error."""
    token = join_token(f"{either.node.uid}:run/1")
    script = f"#!/bin/sh\n: {token}\n"
    encoded = base64.b64encode(script.encode()).decode()
    quoted = f"bad request: {script} {encoded} {token}"
    reply = as_json(400, {"code": "InvalidParameter", "message": quoted})
    launch_outcome(either, ec2_error(400, "InvalidParameterValue", quoted) if either.kind == "aws" else reply, 1)
    with either.store.read() as tx:
        stored = repr([effects.list_of(tx, either.node.uid), events.list_for(tx, uid=either.node.uid)])
    assert "bad request: [join token] [join token] [join token]" in stored
    written = stored + "".join(capsys.readouterr()) + "".join(record.getMessage() for record in caplog.records)
    assert [secret for secret in (token, encoded, SECRET_KEY, private_key()[100:150]) if secret in written] == []


def test_the_metadata_service_is_not_queried_for_credentials(
    aws: CloudStage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default boto3 falls back to the instance metadata service, which this test replaces with a mock."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE", "AWS_EC2_METADATA_DISABLED"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    metadata = Ec2(aws.clock)
    metadata.canned_replies.append(Reply(404, b"", {}))
    with served(metadata) as address:
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", address)
        aws.restart(profile=None, credentials=tmp_path / "none")
        aws.launch()
        aws.attempt()
    assert (aws.get_effect().code, len(metadata.canned_replies)) == ("CREDENTIALS", 1)


def test_a_launch_request_includes_all_its_options(aws: CloudStage) -> None:
    aws.launch(
        launch_mode="spot", root_volume=RootVolume(size_gib=40, type="gp3", iops=4000), instance_profile="worker"
    )
    aws.attempt()
    assert aws.site is not None
    (_, body) = aws.site.requests[-1]
    form: dict[str, Any] = dict(parse_qsl(body.decode()))
    assert {name: value for name, value in form.items() if name.startswith(("Block", "Iam", "InstanceM"))} == {
        "BlockDeviceMapping.1.DeviceName": "/dev/sda1",
        "BlockDeviceMapping.1.Ebs.DeleteOnTermination": "true",
        "BlockDeviceMapping.1.Ebs.Iops": "4000",
        "BlockDeviceMapping.1.Ebs.VolumeSize": "40",
        "BlockDeviceMapping.1.Ebs.VolumeType": "gp3",
        "IamInstanceProfile.Name": "worker",
        "InstanceMarketOptions.MarketType": "spot",
        "InstanceMarketOptions.SpotOptions.InstanceInterruptionBehavior": "terminate",
        "InstanceMarketOptions.SpotOptions.SpotInstanceType": "one-time",
    }


def test_a_launch_without_a_region_is_rejected_before_it_is_sent(either: CloudStage) -> None:
    assert either.site is not None
    either.launch(region="")
    either.attempt()
    error = f"no region is set in tier cloud or in the [{either.kind}] section of the server settings"
    assert (either.get_effect().code, either.get_effect().error, either.site.requests) == ("INVALID", error, [])


def test_an_invalid_request_error_names_the_field(aws: CloudStage, oci: CloudStage) -> None:
    aws.launch(image="ami-0000000000000000f")
    aws.attempt()
    assert (aws.get_effect().code, "ami-0000000000000000f" in (aws.get_effect().error or "")) == ("INVALID", True)
    oci.launch(zone=None)
    oci.attempt()
    assert (oci.get_effect().code, oci.get_effect().error) == ("INVALID", "request.zone: required for OCI")
