"""The EC2 provider, implemented with boto3."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import boto3
import botocore.session
from botocore import exceptions
from botocore.config import Config
from botocore.credentials import InstanceMetadataProvider
from botocore.parsers import ResponseParserError
from botocore.utils import InstanceMetadataFetcher

from rmctl.controllers.cloud.provider_requests import CloudInstance, MachineRequest, RejectionCode
from rmctl.controllers.providers.machines.clients import SdkClients, SdkSession
from rmctl.controllers.providers.machines.cloud import (
    CONNECT_SECONDS,
    EFFECT_TAG,
    MAX_CONSOLE_CHARS,
    NODE_TAG,
    READ_SECONDS,
    CallFailed,
    Cloud,
    FailureKind,
    unexpected,
    unreadable,
)
from rmctl.controllers.providers.machines.ec2_parameters import Template, run_parameters, template_error
from rmctl.controllers.providers.machines.reservations import CapacityReservation, classify_reservation_errors
from rmctl.resources.kinds.cloud_traits import SSM_PREFIX

FAILURE_KINDS: Mapping[str, FailureKind] = MappingProxyType(
    {
        "InsufficientInstanceCapacity": "NO_CAPACITY",
        "InsufficientCapacity": "NO_CAPACITY",
        "InsufficientHostCapacity": "NO_CAPACITY",
        "InsufficientReservedInstanceCapacity": "NO_CAPACITY",
        "InsufficientVolumeCapacity": "NO_CAPACITY",
        "InsufficientAddressCapacity": "NO_CAPACITY",
        "InsufficientCapacityOnHost": "NO_CAPACITY",
        "UnfulfillableCapacity": "NO_CAPACITY",
        "ReservationCapacityExceeded": "NO_CAPACITY",
        "InvalidCapacityReservationId.NotFound": "NO_CAPACITY",  # an expired reservation may no longer be listed
        "SpotMaxPriceTooLow": "NO_CAPACITY",
        "InsufficientFreeAddressesInSubnet": "SUBNET_FULL",
        "Unsupported": "NOT_OFFERED",
        "VolumeTypeNotAvailableInZone": "NOT_OFFERED",
        "MaxSpotInstanceCountExceeded": "QUOTA",
        "VcpuLimitExceeded": "QUOTA",
        "InstanceLimitExceeded": "QUOTA",
        "VolumeLimitExceeded": "QUOTA",
        "MaxIOPSLimitExceeded": "QUOTA",
        "PendingVerification": "CREDENTIALS",
        "OptInRequired": "CREDENTIALS",
        "Blocked": "CREDENTIALS",
        "InvalidClientTokenId": "CREDENTIALS",  # refers to the access key, not the idempotency token
        "AuthFailure": "CREDENTIALS",
        "AuthFailure.ServiceLinkedRoleCreationNotPermitted": "CREDENTIALS",
        "UnauthorizedOperation": "CREDENTIALS",
        "AccessDeniedException": "CREDENTIALS",  # this and the next two come from Systems Manager
        "UnrecognizedClientException": "CREDENTIALS",
        "ExpiredTokenException": "CREDENTIALS",
        "SignatureDoesNotMatch": "CREDENTIALS",
        "ExpiredToken": "CREDENTIALS",
        "RequestExpired": "CREDENTIALS",
        "RequestLimitExceeded": "THROTTLED",
        "Throttling": "THROTTLED",
        "ThrottlingException": "THROTTLED",
        "EC2ThrottledException": "THROTTLED",
        "IdempotentInstanceTerminated": "TERMINATED",
        "IdempotentParameterMismatch": "MISMATCH",
        "InvalidInstanceID.NotFound": "NOT_FOUND",
        "IncorrectInstanceState": "LATER",
        "OperationNotPermitted": "PROTECTED",
        "InternalError": "UNKNOWN",
        "InternalFailure": "UNKNOWN",
        "ServerInternal": "UNKNOWN",
        "Unavailable": "UNKNOWN",
        "ServiceUnavailable": "UNKNOWN",
    }
)
"""Classifies EC2 errors by code, because the HTTP status is misleading: capacity errors have status 500.

An unlisted code is INVALID if the status is below 500, and UNKNOWN otherwise.
"""
NOT_SENT: tuple[tuple[type[Exception], FailureKind], ...] = (
    (exceptions.EndpointConnectionError, "LATER"),
    (exceptions.ConnectTimeoutError, "LATER"),
    (exceptions.NoCredentialsError, "CREDENTIALS"),
    (exceptions.PartialCredentialsError, "CREDENTIALS"),
    (exceptions.CredentialRetrievalError, "CREDENTIALS"),
    (exceptions.TokenRetrievalError, "CREDENTIALS"),
    (exceptions.SSOError, "CREDENTIALS"),
    (exceptions.ParamValidationError, "INVALID"),
    (exceptions.InvalidRegionError, "INVALID"),
    (exceptions.NoRegionError, "INVALID"),
)
"""boto3 errors that are raised before the request is sent. After any other error, the outcome is unknown."""
ERROR_MESSAGES: tuple[tuple[type[Exception], str], ...] = (
    (
        exceptions.EndpointConnectionError,
        "cannot reach {endpoint_url}: check the region and the server's network",
    ),
    (exceptions.ConnectTimeoutError, "timed out connecting to {endpoint_url}: check the server's network"),
    (exceptions.ReadTimeoutError, "timed out waiting for a response from {endpoint_url}"),
    (exceptions.ConnectionClosedError, "{endpoint_url} closed the connection without responding"),
    (exceptions.SSLError, "cannot verify the TLS certificate of {endpoint_url}"),
    (exceptions.ProxyConnectionError, "cannot reach the proxy {proxy_url}"),
    (exceptions.NoCredentialsError, "the server has no credentials: check `profile` and `credentials` in [aws]"),
    (exceptions.HTTPClientError, "the connection failed"),
)
"""Replacement messages for boto3 errors whose own messages quote lower-level libraries."""
REASONS: Mapping[str, RejectionCode | None] = MappingProxyType(
    {
        "Server.InsufficientInstanceCapacity": "NO_CAPACITY",
        "Server.SpotInstanceTermination": "RECLAIMED",
        "Server.SpotInstanceShutdown": "RECLAIMED",
        "Server.InternalError": "TERMINATED",
        "Client.VolumeLimitExceeded": "QUOTA",
        "Client.InternalError": "INVALID",  # usually missing access to the volume encryption key
        "Client.InvalidSnapshot.NotFound": "INVALID",
        "Client.UserInitiatedShutdown": None,
        "Client.InstanceInitiatedShutdown": None,
    }
)
"""Maps EC2's state reason code to the reason why the instance ended."""
STATES: Mapping[str, Any] = MappingProxyType(
    {
        "pending": "starting",
        "stopping": "stopped",
        "stopped": "stopped",
        "shutting-down": "ending",
        "terminated": "ended",
    }
)
ENDED = frozenset({"shutting-down", "terminated"})
PAGE_SIZE = 1000
ROLE_ATTEMPTS = 2


class Aws(Cloud):
    """The EC2 client. It uses a profile's credentials, or boto3's default credential chain."""

    provider = "aws"

    def __init__(
        self,
        *,
        region: str = "",
        profile: str | None = None,
        credentials: Path | None = None,
        endpoint: str | None = None,
        metadata: str | None = None,
        read_seconds: float = READ_SECONDS,
        page: int = PAGE_SIZE,
    ) -> None:
        """`credentials` is an AWS credentials file. `endpoint` overrides the endpoint for all regions.

        `metadata` is the metadata service address. If it is set, only this host's instance role is used for
        credentials; otherwise the metadata service is never contacted. Raises ValueError for invalid settings.
        """
        if metadata is not None and (profile is not None or credentials is not None):
            raise ValueError("metadata uses the instance role, and cannot be combined with profile or credentials")
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # stop boto3 from querying the default metadata address
        first = _read_files(profile, credentials, metadata)
        config = Config(retries={"total_max_attempts": 1}, connect_timeout=CONNECT_SECONDS, read_timeout=read_seconds)

        def open_session() -> SdkSession:
            core = _read_files(profile, credentials, metadata)
            core.register_component("data_loader", first.get_component("data_loader"))  # API models are slow to load
            return SdkSession(core.full_config, partial(core.create_client, endpoint_url=endpoint, config=config))

        self.region = region or first.get_config_variable("region") or ""
        self._page = page
        self._clients = SdkClients(open_session)
        self._templates: dict[tuple[str, str, int], Template] = {}
        self._root_devices: dict[tuple[str, str], str] = {}

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> CloudInstance:
        with _lookups(), self._call():
            template = self._template(request)
            image = request.image or template.get("ImageId")
            if not image and request.launch_template is not None:
                raise template_error(request, "has no image; set one there, or set machine.image")
            root_device = None if request.root_volume is None else self._root_device(request.region, image or "")
        parameters = run_parameters(request, tags, template, root_device)
        with classify_reservation_errors(request, self._reservation), self._call():
            response = self._client(request.region).run_instances(ClientToken=token, **parameters)
            return self._machine(request.region, response["Instances"][0])

    def terminate(self, region: str, machine: str, *, force: bool = False) -> None:  # noqa: ARG002
        with self._call():
            self._client(region).terminate_instances(InstanceIds=[machine])

    def find(self, region: str, machine: str) -> CloudInstance | None:
        return next(iter(self._list(region, {"instance-id": machine})), None)

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[CloudInstance, ...]:
        return self._list(region, {f"tag:{key}": value for key, value in tags.items()})

    def console_output(self, region: str, machine: str) -> str:
        with self._call():
            client = self._client(region)
            try:
                response = client.get_console_output(InstanceId=machine, Latest=True)
            except exceptions.ClientError as error:
                if error.response["Error"].get("Code") != "UnsupportedOperation":
                    raise
                response = client.get_console_output(InstanceId=machine)  # only Nitro instances have a live console
            return str(response.get("Output", ""))[-MAX_CONSOLE_CHARS:]

    def _list(self, region: str, criteria: Mapping[str, str]) -> tuple[CloudInstance, ...]:
        filters = [{"Name": name, "Values": [value]} for name, value in criteria.items()]
        with self._call():
            pages = self._client(region).get_paginator("describe_instances")
            responses = pages.paginate(Filters=filters, PaginationConfig={"PageSize": self._page})
            return tuple(
                self._machine(region, instance)
                for page in responses
                for reservation in page["Reservations"]
                for instance in reservation["Instances"]
            )

    @contextmanager
    def calling(self, service: str, region: str) -> Iterator[Any]:
        """Yield a client for any AWS service, with the same credentials and endpoint. Errors become CallFailed."""
        with self._call():
            yield self._client(region, service)

    @contextmanager
    def _call(self) -> Iterator[None]:
        with self._clients.renewing(), _translate_errors():
            yield

    def _client(self, region: str, service: str = "ec2") -> Any:
        return self._clients.get(service, region)

    def _template(self, request: MachineRequest) -> Template:
        """Return the launch template data. Template versions are immutable, so they are cached indefinitely."""
        reference = request.launch_template
        if reference is None:
            return {}
        key = (request.region, reference.id, reference.version)
        if key not in self._templates:
            versions = self._client(request.region).describe_launch_template_versions(
                LaunchTemplateId=reference.id, Versions=[str(reference.version)]
            )["LaunchTemplateVersions"]
            if not versions:
                raise template_error(request, f"does not exist in {request.region}")
            self._templates[key] = versions[0].get("LaunchTemplateData", {})
        return self._templates[key]

    def _root_device(self, region: str, image: str) -> str:
        """Return the device name of the image's root volume.

        An SSM parameter is resolved only for this lookup. The launch request still refers to the parameter, because
        its value may change between retries.
        """
        if image.startswith(SSM_PREFIX):
            image = self._parameter(region, image.removeprefix(SSM_PREFIX))
        if (region, image) not in self._root_devices:
            images = self._client(region).describe_images(ImageIds=[image])["Images"]
            if not images:
                raise CallFailed("INVALID", f"request.image: {image} does not exist in {region}")
            self._root_devices[region, image] = images[0]["RootDeviceName"]
        return self._root_devices[region, image]

    def _parameter(self, region: str, name: str) -> str:
        client = self._client(region, "ssm")
        try:
            return str(client.get_parameter(Name=name)["Parameter"]["Value"])
        except (client.exceptions.ParameterNotFound, client.exceptions.ParameterVersionNotFound):
            raise CallFailed("INVALID", f"request.image: the parameter {name} does not exist in {region}") from None

    def _reservation(self, region: str, name: str) -> CapacityReservation | None:
        """Look up a capacity reservation. Returns None for a resource group, whose members are not looked up."""
        if name.startswith("arn:"):
            return None
        with self._call():
            response = self._client(region).describe_capacity_reservations(CapacityReservationIds=[name])
            reservation = response["CapacityReservations"][0]
            state, available = reservation["State"], reservation["AvailableInstanceCount"]
            zone = reservation["AvailabilityZone"]
            return CapacityReservation(state, state == "active", zone, {reservation["InstanceType"]: available})

    def _machine(self, region: str, instance: Mapping[str, Any]) -> CloudInstance:
        tags = {tag["Key"]: tag["Value"] for tag in instance.get("Tags", ())}
        state = instance["State"]["Name"]
        reason = instance.get("StateReason", {}) if state in ENDED else {}
        return CloudInstance(
            provider_id=f"{region}/{instance['InstanceId']}",
            node=tags.get(NODE_TAG, ""),
            effect=tags.get(EFFECT_TAG, ""),
            state=STATES.get(state, "running"),
            launched_at=instance["LaunchTime"].timestamp(),
            reason=REASONS.get(reason.get("Code", "")),
            message=reason.get("Message", ""),
            tags=tags,
            instance_type=instance["InstanceType"],
            zone=instance.get("Placement", {}).get("AvailabilityZone", ""),
            shut_down_itself=reason.get("Code") == "Client.InstanceInitiatedShutdown",
        )


def _read_files(profile: str | None, credentials: Path | None, metadata: str | None) -> Any:
    """Return a new botocore session. Raises ValueError."""
    core = botocore.session.Session(profile=profile)
    if credentials is not None:
        core.set_config_variable("credentials_file", str(credentials))
    try:
        if metadata is not None:
            role = InstanceMetadataFetcher(CONNECT_SECONDS, ROLE_ATTEMPTS, metadata, env={})
            core.get_component("credential_provider").providers = [InstanceMetadataProvider(role)]
        boto3.Session(botocore_session=core)  # sets the user agent
        core.get_scoped_config()  # fails if the files are invalid, or lack the profile
    except exceptions.BotoCoreError as error:
        raise ValueError(str(error)) from None
    return core


@contextmanager
def _lookups() -> Iterator[None]:
    """Wrap the lookups that precede a launch. If they fail, it is certain that no instance was launched."""
    try:
        yield
    except CallFailed as error:
        raise CallFailed("LATER" if error.kind == "UNKNOWN" else error.kind, str(error)) from None


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Translate boto3 errors into CallFailed."""
    try:
        yield
    except CallFailed:
        raise
    except exceptions.ClientError as error:
        code = str(error.response["Error"].get("Code", ""))
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        text = str(error.response["Error"].get("Message", "")).partition(" Encoded authorization failure")[0]
        if not code:
            raise unreadable("aws") from None
        raise CallFailed(FAILURE_KINDS.get(code, "INVALID" if status < 500 else "UNKNOWN"), f"{code}: {text}") from None
    except exceptions.BotoCoreError as error:
        failure_kind: FailureKind = next(
            (failure_kind for kind, failure_kind in NOT_SENT if isinstance(error, kind)), "UNKNOWN"
        )
        raise CallFailed(failure_kind, _error_message(error)) from None
    except (ResponseParserError, LookupError):
        raise unreadable("aws") from None
    except ValueError as error:
        raise CallFailed("UNKNOWN", str(error)) from None
    except Exception as error:  # noqa: BLE001  credential providers raise OSError and RuntimeError, among others
        raise unexpected("aws", error) from None


def _error_message(error: exceptions.BotoCoreError) -> str:
    template = next((template for kind, template in ERROR_MESSAGES if isinstance(error, kind)), None)
    return " ".join(str(error).split()) if template is None else template.format_map(error.kwargs)
