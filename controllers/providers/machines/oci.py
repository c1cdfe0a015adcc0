"""The Oracle Cloud Infrastructure (OCI) provider, implemented with the OCI SDK."""

from __future__ import annotations

import base64
import configparser
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from types import MappingProxyType
from typing import Any

import oci
from oci import exceptions
from oci.core import ComputeClient, models
from oci.work_requests import WorkRequestClient

from rmctl.controllers.cloud.provider_requests import CloudInstance, MachineRequest, RejectionCode
from rmctl.controllers.providers.machines.clients import SdkClients, SdkSession
from rmctl.controllers.providers.machines.cloud import (
    CONNECT_SECONDS,
    EFFECT_TAG,
    LISTING_REFUSALS,
    MAX_CONSOLE_CHARS,
    NODE_TAG,
    READ_SECONDS,
    CallFailed,
    Cloud,
    FailureKind,
    has_tags,
    unexpected,
    unreadable,
)
from rmctl.controllers.providers.machines.reservations import CapacityReservation, classify_reservation_errors

FAILURE_KINDS: Mapping[str, FailureKind] = MappingProxyType(
    {
        "OutOfHostCapacity": "NO_CAPACITY",
        "LimitExceeded": "QUOTA",
        "QuotaExceeded": "QUOTA",
        "NotAuthenticated": "CREDENTIALS",
        "NotAuthorized": "CREDENTIALS",
        "NotAllowed": "CREDENTIALS",
        "SignUpRequired": "CREDENTIALS",
        "NotAuthorizedOrNotFound": "NOT_FOUND",
        "IncorrectState": "LATER",
        "LockConflict": "LATER",
        "ExternalServerIncorrectState": "UNKNOWN",
        "InvalidatedRetryToken": "MISMATCH",
        "TooManyRequests": "THROTTLED",
    }
)
"""Classifies OCI errors by code. An unlisted code is INVALID if the status is below 500, and UNKNOWN otherwise."""
NO_CAPACITY_PHRASES = ("out of host capacity", "out of capacity")
"""Phrases that identify a capacity error, which OCI reports with the same status and code as an internal error."""
STATES: Mapping[str, Any] = MappingProxyType(
    {
        "PROVISIONING": "starting",
        "STARTING": "starting",
        "STOPPING": "stopped",
        "STOPPED": "stopped",
        "TERMINATING": "ending",
        "TERMINATED": "ended",
    }
)
LATE_FAILURES: Mapping[FailureKind, RejectionCode] = MappingProxyType(
    {"NO_CAPACITY": "NO_CAPACITY", "QUOTA": "QUOTA", "CREDENTIALS": "CREDENTIALS", "NOT_FOUND": "INVALID"}
)
"""Maps the classification of a work request's error to the reason why the instance ended."""
INVALID_CODES = frozenset({"InvalidParameter", "MissingParameter", "RelatedResourceNotAuthorizedOrNotFound"})
"""Error codes that indicate a bad request. They are listed because a work request's errors have no HTTP status."""
PAGE_SIZE = 500
MAX_CACHED_REASONS = 10_000
CONSOLE_HISTORY_BYTES = 1024 * 1024
CONSOLE_CAPTURE_SECONDS = 10.0

EndReason = tuple[RejectionCode | None, str]
"""The `reason` and `message` of an instance that has ended."""
NO_REASON: EndReason = (None, "")


class Oci(Cloud):
    """The OCI Compute client for one compartment, authenticated with the API key from an SDK configuration."""

    provider = "oci"

    def __init__(
        self,
        load_config: Callable[[], Mapping[str, Any]],
        *,
        compartment: str,
        endpoint: str | None = None,
        read_seconds: float = READ_SECONDS,
        page: int = PAGE_SIZE,
        capture_seconds: float = CONSOLE_CAPTURE_SECONDS,
    ) -> None:
        """`endpoint` overrides the endpoint for all regions."""
        oci.regions.skip_instance_metadata_service()
        self._load_config = load_config
        self.region = str(load_config()["region"])
        self._compartment = compartment
        self._page = page
        self._capture_seconds = capture_seconds
        self._options: dict[str, Any] = {
            "timeout": (CONNECT_SECONDS, read_seconds),
            "retry_strategy": oci.retry.NoneRetryStrategy(),
            "circuit_breaker_strategy": oci.circuit_breaker.NoCircuitBreakerStrategy(),
            **({} if endpoint is None else {"service_endpoint": endpoint}),
        }
        self._clients = SdkClients(self._open_session)
        self._reasons: dict[str, EndReason] = {}

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> CloudInstance:
        details = self._details(request, tags)
        with classify_reservation_errors(request, self._reservation), self._call():
            compute = self._clients.get(ComputeClient, request.region)
            return self._machines(request.region, [compute.launch_instance(details, opc_retry_token=token).data])[0]

    def terminate(self, region: str, machine: str, *, force: bool = False) -> None:  # noqa: ARG002
        with self._call():
            try:
                self._clients.get(ComputeClient, region).terminate_instance(machine)
            except exceptions.ServiceError as error:
                if error.code == "Conflict":  # another operation on the instance is in progress
                    raise CallFailed("LATER", f"{error.code}: {error.message}") from None
                raise

    def find(self, region: str, machine: str) -> CloudInstance | None:
        try:
            with self._call():
                return self._machines(region, [self._clients.get(ComputeClient, region).get_instance(machine).data])[0]
        except CallFailed as error:
            if error.kind == "NOT_FOUND":
                return None
            raise

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[CloudInstance, ...]:
        """List instances. OCI cannot filter by tag, but can filter by display name, which is the effect id."""
        name_filter = {"display_name": tags[EFFECT_TAG]} if EFFECT_TAG in tags else {}
        with self._clients.renewing(LISTING_REFUSALS), _translate_errors():
            compute = self._clients.get(ComputeClient, region)
            instances = self._paginate(compute.list_instances, limit=self._page, **name_filter)
            return self._machines(region, (item for item in instances if has_tags(item.freeform_tags or {}, tags)))

    def console_output(self, region: str, machine: str) -> str:
        """Return the tail of the console output. OCI provides it through a temporary "console history" resource."""
        with self._call():
            compute = self._clients.get(ComputeClient, region)
            history = compute.capture_console_history(models.CaptureConsoleHistoryDetails(instance_id=machine)).data.id
            try:
                self._await_capture(compute, history)
                content = compute.get_console_history_content(history, length=CONSOLE_HISTORY_BYTES).data
            finally:
                with suppress(CallFailed), self._call():
                    compute.delete_console_history(history)
            return bytes(content).decode(errors="replace")[-MAX_CONSOLE_CHARS:]

    def _await_capture(self, compute: Any, history: str) -> None:
        try:
            captured = oci.wait_until(
                compute,
                compute.get_console_history(history),
                "lifecycle_state",
                ("SUCCEEDED", "FAILED"),
                max_interval_seconds=2,
                max_wait_seconds=self._capture_seconds,
                fetch_func=lambda **_: compute.get_console_history(history),  # the default one retries for minutes
            )
        except exceptions.MaximumWaitTimeExceeded:
            raise CallFailed("LATER", f"oci did not capture the console within {self._capture_seconds:g}s") from None
        if captured.data.lifecycle_state == "FAILED":
            raise CallFailed("LATER", "oci failed to capture the console")

    @contextmanager
    def listing(self, operation: str, region: str, **filters: str) -> Iterator[list[Any]]:
        """Yield all items from a Compute list operation. Errors, including those in the block, become CallFailed."""
        with self._call():
            yield self._paginate(
                getattr(self._clients.get(ComputeClient, region), operation), limit=self._page, **filters
            )

    def _paginate(self, call: Callable[..., Any], **options: Any) -> list[Any]:
        """Return the items from all pages. The SDK's own pagination is avoided because it retries for minutes."""
        response = call(self._compartment, **options)
        items = list(response.data)
        while response.has_next_page:
            response = call(self._compartment, page=response.next_page, **options)
            items += response.data
        return items

    @contextmanager
    def _call(self) -> Iterator[None]:
        with self._clients.renewing(), _translate_errors():
            yield

    def _open_session(self) -> SdkSession:
        config = {**self._load_config(), "log_requests": False}  # request logs would contain join tokens
        return SdkSession(config, lambda service, region: service({**config, "region": region}, **self._options))

    def _details(self, request: MachineRequest, tags: Mapping[str, str]) -> Any:
        for field, value in (("zone", request.zone), ("subnet", request.subnet)):
            if not value:
                raise CallFailed("INVALID", f"request.{field}: required for OCI")
        if request.instance_profile:
            raise CallFailed("INVALID", "request.instanceProfile: not supported on OCI; use a dynamic group")
        if request.launch_template is not None:
            raise CallFailed("INVALID", "request.launchTemplate: not supported on OCI")
        size = request.vcpus or request.memory_mib
        return models.LaunchInstanceDetails(
            availability_domain=request.zone,
            compartment_id=self._compartment,
            display_name=tags[EFFECT_TAG],
            shape=request.instance_type,
            shape_config=models.LaunchInstanceShapeConfigDetails(
                vcpus=request.vcpus or None, memory_in_gbs=request.memory_mib / 1024 or None
            )
            if size
            else None,
            source_details=models.InstanceSourceViaImageDetails(
                image_id=request.image,
                boot_volume_size_in_gbs=None if request.root_volume is None else request.root_volume.size_gib,
            ),
            capacity_reservation_id=request.capacity_reservation,
            create_vnic_details=models.CreateVnicDetails(
                subnet_id=request.subnet, nsg_ids=list(request.security_groups)
            ),
            instance_options=models.InstanceOptions(are_legacy_imds_endpoints_disabled=True),
            preemptible_instance_config=models.PreemptibleInstanceConfigDetails(
                preemption_action=models.TerminatePreemptionAction(preserve_boot_volume=False)
            )
            if request.launch_mode == "spot"
            else None,
            metadata={"user_data": base64.b64encode(request.user_data.encode()).decode()} if request.user_data else {},
            freeform_tags=dict(tags),
        )

    def _reservation(self, region: str, name: str) -> CapacityReservation:
        with self._call():
            reservation = self._clients.get(ComputeClient, region).get_compute_capacity_reservation(name).data
            available: Counter[str] = Counter()
            for config in reservation.instance_reservation_configs or ():
                available[config.instance_shape] += config.reserved_count - config.used_count
            state = reservation.lifecycle_state
            usable = state not in ("CREATING", "DELETING", "DELETED")
            return CapacityReservation(state.lower(), usable, reservation.availability_domain, available)

    def _machines(self, region: str, instances: Iterable[Any]) -> tuple[CloudInstance, ...]:
        """Convert SDK instances. Termination reasons are omitted if the work requests cannot be read."""
        machines, readable = [], True
        for instance in instances:
            ending = self._reasons.get(instance.id)
            if ending is None and readable and STATES.get(instance.lifecycle_state) in ("ending", "ended"):
                try:
                    ending = self._launch_failure(region, instance.id)
                except CallFailed:
                    readable = False
            machines.append(_machine(region, instance, ending or NO_REASON))
        return tuple(machines)

    def _launch_failure(self, region: str, machine: str) -> EndReason:
        """Return the reason why the instance's launch failed, or NO_REASON if it did not fail.

        The reason comes from the launch's work request, and is cached once that request has finished.
        """
        with self._call():
            client = self._clients.get(WorkRequestClient, region)
            requests = self._paginate(client.list_work_requests, resource_id=machine)
            launch = next((request for request in requests if request.operation_type == "LaunchInstance"), None)
            status = "SUCCEEDED" if launch is None else launch.status
            errors = [] if launch is None or status == "SUCCEEDED" else client.list_work_request_errors(launch.id).data
            ending = _ending(errors) if errors or status == "FAILED" else NO_REASON
        if status in ("SUCCEEDED", "FAILED", "CANCELED"):
            if len(self._reasons) >= MAX_CACHED_REASONS:
                self._reasons.clear()
            self._reasons[machine] = ending
        return ending


def _ending(errors: list[Any]) -> EndReason:
    kinds = (classify_error(error.code, error.message, 500) for error in errors)
    fallback: RejectionCode = "INVALID" if any(error.code in INVALID_CODES for error in errors) else "TERMINATED"
    reason = next((LATE_FAILURES[kind] for kind in kinds if kind in LATE_FAILURES), fallback)
    return reason, "; ".join(f"{error.code}: {error.message}" for error in errors) or "the launch failed"


def _machine(region: str, instance: Any, ending: EndReason) -> CloudInstance:
    tags = instance.freeform_tags or {}
    return CloudInstance(
        provider_id=f"{region}/{instance.id}",
        node=tags.get(NODE_TAG, ""),
        effect=tags.get(EFFECT_TAG, ""),
        state=STATES.get(instance.lifecycle_state, "running"),
        launched_at=instance.time_created.timestamp(),
        reason=ending[0],
        message=ending[1],
        tags=tags,
        instance_type=instance.shape,
        zone=instance.availability_domain or "",
    )


def read_config(path: str, profile: str) -> dict[str, Any]:
    """Read a profile's API key configuration. Raises ValueError, which never quotes the file's contents."""
    try:
        config = oci.config.from_file(path, profile)
        if "authentication_type" in config:
            raise ValueError("authentication_type is not supported: set user, fingerprint and key_file instead")
        oci.config.validate_config(config)
    except exceptions.InvalidConfig as error:
        raise ValueError(f"{path}, profile {profile}: {', '.join(sorted(error.errors))} missing or malformed") from None
    except configparser.Error:
        raise ValueError(f"{path} is not a valid OCI configuration file") from None
    except exceptions.ConfigFileNotFound:
        raise ValueError(f"{path} does not exist") from None
    except exceptions.ProfileNotFound:
        raise ValueError(f"{path} has no profile {profile}") from None
    except exceptions.ClientError as error:
        raise ValueError(f"{path}, profile {profile}: {type(error).__name__}") from None
    return dict(config)


def classify_error(code: str | None, message: str, status: int) -> FailureKind:
    text = message.lower()
    if status >= 500 and any(phrase in text for phrase in NO_CAPACITY_PHRASES):
        return "NO_CAPACITY"
    return FAILURE_KINDS.get(code or "", "INVALID" if status < 500 else "UNKNOWN")


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Translate SDK errors into CallFailed, discarding SDK messages that contain the whole request."""
    try:
        yield
    except CallFailed:
        raise
    except exceptions.ServiceError as error:
        text = str(error.message or "no message")
        if error.code is None and error.message:
            raise unreadable("oci") from None
        raise CallFailed(
            classify_error(error.code, text, error.status), f"{error.code or error.status}: {text}"
        ) from None
    except exceptions.ConnectTimeout:
        raise CallFailed("LATER", "timed out connecting to the provider") from None
    except exceptions.RequestException as error:
        raise CallFailed("UNKNOWN", f"the connection failed: {type(error).__name__}") from None
    except exceptions.ClientError as error:
        raise CallFailed("CREDENTIALS", f"{type(error).__name__}: {error}") from None
    except AttributeError:  # the response lacks the expected instance fields
        raise unreadable("oci") from None
    except ValueError as error:
        raise CallFailed("UNKNOWN", str(error)) from None
    except Exception as error:  # noqa: BLE001  the SDK leaks exceptions from its dependencies
        raise unexpected("oci", error) from None
