"""Machines on EC2, through boto3."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from threading import Lock
from types import MappingProxyType
from typing import Any

import boto3
import botocore.session
from botocore import exceptions
from botocore.config import Config
from botocore.credentials import InstanceMetadataProvider
from botocore.parsers import ResponseParserError
from botocore.utils import InstanceMetadataFetcher

from rmctl.controllers.machine_requests import Machine, MachineRequest, Refusal
from rmctl.controllers.providers.machines.cloud import (
    CONNECT_SECONDS,
    EFFECT_TAG,
    MAX_CONSOLE_CHARS,
    NODE_TAG,
    READ_SECONDS,
    CallFailed,
    Cloud,
    Meaning,
    unexpected,
    unreadable,
)
from rmctl.controllers.providers.machines.ec2_parameters import Template, run_parameters, template_error
from rmctl.controllers.providers.machines.reservations import Reservation, reservation_refusals
from rmctl.resources.kinds.launch_rules import SSM_PREFIX

MEANINGS: Mapping[str, Meaning] = MappingProxyType(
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
        "InvalidClientTokenId": "CREDENTIALS",  # the id of a key, not the token of a launch
        "AuthFailure": "CREDENTIALS",
        "AuthFailure.ServiceLinkedRoleCreationNotPermitted": "CREDENTIALS",
        "UnauthorizedOperation": "CREDENTIALS",
        "AccessDeniedException": "CREDENTIALS",  # this and the next two are Systems Manager's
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
"""By error code. Capacity errors come with status 500. Other codes are refusals below 500, and else unknown."""
NOT_SENT: tuple[tuple[type[Exception], Meaning], ...] = (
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
"""Errors of boto3 before anything was sent. After the others the outcome is unknown."""
SENTENCES: tuple[tuple[type[Exception], str], ...] = (
    (
        exceptions.EndpointConnectionError,
        "{endpoint_url} cannot be reached: check the region, and the server's network",
    ),
    (exceptions.ConnectTimeoutError, "{endpoint_url} cannot be reached in time: check the network of the server"),
    (exceptions.ReadTimeoutError, "{endpoint_url} has not answered in time"),
    (exceptions.ConnectionClosedError, "{endpoint_url} has closed the connection without an answer"),
    (exceptions.SSLError, "{endpoint_url} has no certificate that the server trusts"),
    (exceptions.ProxyConnectionError, "the proxy {proxy_url} cannot be reached"),
    (exceptions.NoCredentialsError, "the server has no credentials: see `profile` and `credentials` of [aws]"),
    (exceptions.HTTPClientError, "the connection failed"),
)
"""Errors of boto3 whose own texts quote those of its libraries."""
REASONS: Mapping[str, Refusal | None] = MappingProxyType(
    {
        "Server.InsufficientInstanceCapacity": "NO_CAPACITY",
        "Server.SpotInstanceTermination": "RECLAIMED",
        "Server.SpotInstanceShutdown": "RECLAIMED",
        "Server.InternalError": "TERMINATED",
        "Client.VolumeLimitExceeded": "QUOTA",
        "Client.InternalError": "INVALID",  # mostly a key for volumes that may not be used
        "Client.InvalidSnapshot.NotFound": "INVALID",
        "Client.UserInitiatedShutdown": None,
        "Client.InstanceInitiatedShutdown": None,
    }
)
"""Why a machine ended, by the code of its state."""
STATES: Mapping[str, Any] = MappingProxyType({"pending": "starting", "stopping": "stopped", "stopped": "stopped"})
ENDED = frozenset({"shutting-down", "terminated"})
PAGE = 1000
ROLE_ATTEMPTS = 2


class Aws(Cloud):
    """EC2, with the credentials of a profile or those that boto3 finds on the server."""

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
        page: int = PAGE,
    ) -> None:
        """`credentials` is a file as boto3 reads it; `endpoint` replaces the address of every region.

        `metadata` is the address of the metadata service that has the credentials of this machine's role, which are
        used instead of others. Without it no such service is asked. Raises ValueError for unusable settings.
        """
        if metadata is not None and (profile is not None or credentials is not None):
            raise ValueError("metadata stands for the role of this machine: remove it, or profile and credentials")
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"  # boto3 would ask the machine's own address for credentials
        core = botocore.session.Session(profile=profile)
        if credentials is not None:
            core.set_config_variable("credentials_file", str(credentials))
        try:
            if metadata is not None:
                role = InstanceMetadataFetcher(CONNECT_SECONDS, ROLE_ATTEMPTS, metadata, env={})
                core.get_component("credential_provider").providers = [InstanceMetadataProvider(role)]
            self._session = boto3.Session(botocore_session=core)
        except exceptions.BotoCoreError as error:
            raise ValueError(str(error)) from None
        self.region = region or self._session.region_name or ""
        self._endpoint = endpoint
        self._page = page
        self._config = Config(
            retries={"total_max_attempts": 1}, connect_timeout=CONNECT_SECONDS, read_timeout=read_seconds
        )
        self._lock = Lock()
        self._clients: dict[tuple[str, str], Any] = {}
        self._templates: dict[tuple[str, str, int], Template] = {}
        self._root_devices: dict[tuple[str, str], str] = {}

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> Machine:
        with _lookups():
            template = self._template(request)
            image = request.image or template.get("ImageId")
            if not image and request.launch_template is not None:
                raise template_error(request, "has no image; set one there, or set machine.image")
            root_device = None if request.root_volume is None else self._root_device(request.region, image or "")
        parameters = run_parameters(request, tags, template, root_device)
        with reservation_refusals(request, self._reservation), _failures():
            answer = self._client(request.region).run_instances(ClientToken=token, **parameters)
            return self._machine(request.region, answer["Instances"][0])

    def terminate(self, region: str, machine: str) -> None:
        with _failures():
            self._client(region).terminate_instances(InstanceIds=[machine])

    def find(self, region: str, machine: str) -> Machine | None:
        return next(iter(self._list(region, {"instance-id": machine})), None)

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[Machine, ...]:
        return self._list(region, {f"tag:{key}": value for key, value in tags.items()})

    def console_output(self, region: str, machine: str) -> str:
        with _failures():
            client = self._client(region)
            try:
                response = client.get_console_output(InstanceId=machine, Latest=True)
            except exceptions.ClientError as error:
                if error.response["Error"].get("Code") != "UnsupportedOperation":
                    raise
                response = client.get_console_output(InstanceId=machine)  # only Nitro instances have a live console
            return str(response.get("Output", ""))[-MAX_CONSOLE_CHARS:]

    def _list(self, region: str, wanted: Mapping[str, str]) -> tuple[Machine, ...]:
        filters = [{"Name": name, "Values": [value]} for name, value in wanted.items()]
        with _failures():
            pages = self._client(region).get_paginator("describe_instances")
            found = pages.paginate(Filters=filters, PaginationConfig={"PageSize": self._page})
            return tuple(
                self._machine(region, one)
                for page in found
                for reservation in page["Reservations"]
                for one in reservation["Instances"]
            )

    @contextmanager
    def calling(self, service: str, region: str) -> Iterator[Any]:
        """A client of any AWS service, with the same credentials and endpoint. Its errors become CallFailed."""
        with _failures():
            yield self._client(region, service)

    def _client(self, region: str, service: str = "ec2") -> Any:
        """Clients are thread-safe, but not the session that makes them."""
        with self._lock:
            client = self._clients.get((region, service))
            if client is None:
                client = self._session.client(
                    service, region_name=region, endpoint_url=self._endpoint, config=self._config
                )
                self._clients[region, service] = client
            return client

    def _template(self, request: MachineRequest) -> Template:
        """A numbered version is immutable, so every retry reads the same data, and the cache never expires."""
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
        """The device name of the image's root volume.

        A parameter is resolved only for this purpose. The launch still names the parameter, whose value may change
        between retries.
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

    def _reservation(self, region: str, name: str) -> Reservation | None:
        """None for a resource group, whose reservations are not looked up."""
        if name.startswith("arn:"):
            return None
        with _failures():
            response = self._client(region).describe_capacity_reservations(CapacityReservationIds=[name])
            reservation = response["CapacityReservations"][0]
            state, available = reservation["State"], reservation["AvailableInstanceCount"]
            zone = reservation["AvailabilityZone"]
            return Reservation(state, state == "active", zone, {reservation["InstanceType"]: available})

    def _machine(self, region: str, found: Mapping[str, Any]) -> Machine:
        tags = {tag["Key"]: tag["Value"] for tag in found.get("Tags", ())}
        state = found["State"]["Name"]
        reason = found.get("StateReason", {}) if state in ENDED else {}
        return Machine(
            provider_id=f"{region}/{found['InstanceId']}",
            node=tags.get(NODE_TAG, ""),
            effect=tags.get(EFFECT_TAG, ""),
            state="ended" if state in ENDED else STATES.get(state, "running"),
            launched_at=found["LaunchTime"].timestamp(),
            reason=REASONS.get(reason.get("Code", "")),
            message=reason.get("Message", ""),
            tags=tags,
            instance_type=found["InstanceType"],
            zone=found.get("Placement", {}).get("AvailabilityZone", ""),
        )


@contextmanager
def _lookups() -> Iterator[None]:
    """The calls that precede a launch. Whatever becomes of them, no instance was launched."""
    try:
        with _failures():
            yield
    except CallFailed as failed:
        raise CallFailed("LATER" if failed.meaning == "UNKNOWN" else failed.meaning, str(failed)) from None


@contextmanager
def _failures() -> Iterator[None]:
    """Turn the errors of boto3 into CallFailed."""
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
        raise CallFailed(MEANINGS.get(code, "INVALID" if status < 500 else "UNKNOWN"), f"{code}: {text}") from None
    except exceptions.BotoCoreError as error:
        meaning: Meaning = next((meaning for kind, meaning in NOT_SENT if isinstance(error, kind)), "UNKNOWN")
        raise CallFailed(meaning, _sentence(error)) from None
    except (ResponseParserError, LookupError):
        raise unreadable("aws") from None
    except ValueError as error:
        raise CallFailed("UNKNOWN", str(error)) from None
    except Exception as error:  # noqa: BLE001  credential providers raise OSError and RuntimeError, among others
        raise unexpected("aws", error) from None


def _sentence(error: exceptions.BotoCoreError) -> str:
    words = next((words for kind, words in SENTENCES if isinstance(error, kind)), None)
    return " ".join(str(error).split()) if words is None else words.format_map(error.kwargs)
