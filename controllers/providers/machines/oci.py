"""Machines on Oracle's cloud, through its SDK."""

from __future__ import annotations

import base64
import configparser
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from threading import Lock
from types import MappingProxyType
from typing import Any

import oci
from oci import exceptions
from oci.core import ComputeClient, models
from oci.work_requests import WorkRequestClient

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
    has_tags,
    unexpected,
    unreadable,
)
from rmctl.controllers.providers.machines.reservations import Reservation, reservation_refusals

MEANINGS: Mapping[str, Meaning] = MappingProxyType(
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
"""By error code. Other codes are refusals below 500, and else unknown."""
FULL = ("out of host capacity", "out of capacity")
"""Parts of messages, in small letters. Missing capacity has the status and the code of an internal error."""
STATES: Mapping[str, Any] = MappingProxyType(
    {
        "PROVISIONING": "starting",
        "STARTING": "starting",
        "STOPPING": "stopped",
        "STOPPED": "stopped",
        "TERMINATING": "ended",
        "TERMINATED": "ended",
    }
)
LATE_FAILURES: Mapping[Meaning, Refusal] = MappingProxyType(
    {"NO_CAPACITY": "NO_CAPACITY", "QUOTA": "QUOTA", "CREDENTIALS": "CREDENTIALS", "NOT_FOUND": "INVALID"}
)
"""The reason for an instance's end, by the meaning of its work request's error."""
INVALID_CODES = frozenset({"InvalidParameter", "MissingParameter", "RelatedResourceNotAuthorizedOrNotFound"})
"""A work request's error has no HTTP status that would tell a bad request from an internal error."""
PAGE = 500
MAX_CACHED_REASONS = 10_000
CONSOLE_HISTORY_BYTES = 1024 * 1024
CONSOLE_CAPTURE_SECONDS = 10.0

Ending = tuple[Refusal | None, str]
"""The `reason` and `message` of an instance that has ended."""
NO_REASON: Ending = (None, "")


class Oci(Cloud):
    """OCI Compute in one compartment, with the API key of a configuration as the SDK reads it."""

    provider = "oci"

    def __init__(
        self,
        config: Mapping[str, Any],
        *,
        compartment: str,
        endpoint: str | None = None,
        read_seconds: float = READ_SECONDS,
        page: int = PAGE,
        capture_seconds: float = CONSOLE_CAPTURE_SECONDS,
    ) -> None:
        """`endpoint` replaces the addresses of every region."""
        oci.regions.skip_instance_metadata_service()
        self._config = {**config, "log_requests": False}  # the log would have the join tokens
        self.region = str(config["region"])
        self._compartment = compartment
        self._page = page
        self._capture_seconds = capture_seconds
        self._options: dict[str, Any] = {
            "timeout": (CONNECT_SECONDS, read_seconds),
            "retry_strategy": oci.retry.NoneRetryStrategy(),
            "circuit_breaker_strategy": oci.circuit_breaker.NoCircuitBreakerStrategy(),
            **({} if endpoint is None else {"service_endpoint": endpoint}),
        }
        self._lock = Lock()
        self._clients: dict[tuple[type, str], Any] = {}
        self._reasons: dict[str, Ending] = {}

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> Machine:
        details = self._details(request, tags)
        with reservation_refusals(request, self._reservation), _failures():
            compute = self._client(ComputeClient, request.region)
            return self._machines(request.region, [compute.launch_instance(details, opc_retry_token=token).data])[0]

    def terminate(self, region: str, machine: str) -> None:
        with _failures():
            try:
                self._client(ComputeClient, region).terminate_instance(machine)
            except exceptions.ServiceError as error:
                if error.code == "Conflict":  # another operation on the instance is in progress
                    raise CallFailed("LATER", f"{error.code}: {error.message}") from None
                raise

    def find(self, region: str, machine: str) -> Machine | None:
        try:
            with _failures():
                return self._machines(region, [self._client(ComputeClient, region).get_instance(machine).data])[0]
        except CallFailed as failed:
            if failed.meaning == "NOT_FOUND":
                return None
            raise

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[Machine, ...]:
        """Lists cannot be filtered by tags, but by the name, which is the effect."""
        named = {"display_name": tags[EFFECT_TAG]} if EFFECT_TAG in tags else {}
        with _failures():
            compute = self._client(ComputeClient, region)
            found = self._every(compute.list_instances, limit=self._page, **named)
            return self._machines(region, (one for one in found if has_tags(one.freeform_tags or {}, tags)))

    def console_output(self, region: str, machine: str) -> str:
        """Capture a console history, wait for it, read it and delete it."""
        with _failures():
            compute = self._client(ComputeClient, region)
            history = compute.capture_console_history(models.CaptureConsoleHistoryDetails(instance_id=machine)).data.id
            try:
                self._await_capture(compute, history)
                content = compute.get_console_history_content(history, length=CONSOLE_HISTORY_BYTES).data
            finally:
                with suppress(CallFailed), _failures():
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
        """All items of a list operation of Compute. Errors, also those in reading the items, become CallFailed."""
        with _failures():
            yield self._every(getattr(self._client(ComputeClient, region), operation), limit=self._page, **filters)

    def _every(self, call: Callable[..., Any], **options: Any) -> list[Any]:
        """The items of all pages. The SDK's own way of paging retries every call for minutes."""
        answer = call(self._compartment, **options)
        found = list(answer.data)
        while answer.has_next_page:
            answer = call(self._compartment, page=answer.next_page, **options)
            found += answer.data
        return found

    def _client(self, kind: type, region: str) -> Any:
        with self._lock:
            client = self._clients.get((kind, region))
            if client is None:
                client = self._clients[kind, region] = kind({**self._config, "region": region}, **self._options)
            return client

    def _details(self, request: MachineRequest, tags: Mapping[str, str]) -> Any:
        for field, value in (("zone", request.zone), ("subnet", request.subnet)):
            if not value:
                raise CallFailed("INVALID", f"request.{field}: required for OCI")
        if request.instance_profile:
            raise CallFailed("INVALID", "request.instanceProfile: OCI has none; use a dynamic group")
        if request.launch_template is not None:
            raise CallFailed("INVALID", "request.launchTemplate: OCI has none")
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

    def _reservation(self, region: str, name: str) -> Reservation:
        with _failures():
            reservation = self._client(ComputeClient, region).get_compute_capacity_reservation(name).data
            available: Counter[str] = Counter()
            for config in reservation.instance_reservation_configs or ():
                available[config.instance_shape] += config.reserved_count - config.used_count
            state = reservation.lifecycle_state
            usable = state not in ("CREATING", "DELETING", "DELETED")
            return Reservation(state.lower(), usable, reservation.availability_domain, available)

    def _machines(self, region: str, instances: Iterable[Any]) -> tuple[Machine, ...]:
        """If work requests cannot be read, the instances are still listed, without the reasons for their ends."""
        machines, readable = [], True
        for instance in instances:
            ending = self._reasons.get(instance.id)
            if ending is None and readable and STATES.get(instance.lifecycle_state) == "ended":
                try:
                    ending = self._launch_failure(region, instance.id)
                except CallFailed:
                    readable = False
            machines.append(_machine(region, instance, ending or NO_REASON))
        return tuple(machines)

    def _launch_failure(self, region: str, machine: str) -> Ending:
        """The errors of the work request that launched an instance. They are cached once it has finished."""
        with _failures():
            client = self._client(WorkRequestClient, region)
            requests = self._every(client.list_work_requests, resource_id=machine)
            launch = next((request for request in requests if request.operation_type == "LaunchInstance"), None)
            status = "SUCCEEDED" if launch is None else launch.status
            errors = [] if launch is None or status == "SUCCEEDED" else client.list_work_request_errors(launch.id).data
            ending = _ending(errors) if errors or status == "FAILED" else NO_REASON
        if status in ("SUCCEEDED", "FAILED", "CANCELED"):
            if len(self._reasons) >= MAX_CACHED_REASONS:
                self._reasons.clear()
            self._reasons[machine] = ending
        return ending


def _ending(errors: list[Any]) -> Ending:
    meanings = (meaning_of(error.code, error.message, 500) for error in errors)
    otherwise: Refusal = "INVALID" if any(error.code in INVALID_CODES for error in errors) else "TERMINATED"
    reason = next((LATE_FAILURES[meaning] for meaning in meanings if meaning in LATE_FAILURES), otherwise)
    return reason, "; ".join(f"{error.code}: {error.message}" for error in errors) or "its launch failed"


def _machine(region: str, instance: Any, ending: Ending) -> Machine:
    tags = instance.freeform_tags or {}
    return Machine(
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
    """The API key of a profile. Raises ValueError, without the contents of the file."""
    try:
        config = oci.config.from_file(path, profile)
        if "authentication_type" in config:
            raise ValueError("authentication_type is not supported: name a user, a fingerprint and a key_file")
        oci.config.validate_config(config)
    except exceptions.InvalidConfig as error:
        raise ValueError(f"{path}, profile {profile}: {', '.join(sorted(error.errors))} missing or malformed") from None
    except configparser.Error:
        raise ValueError(f"{path} is not a configuration of OCI") from None
    except exceptions.ConfigFileNotFound:
        raise ValueError(f"{path} does not exist") from None
    except exceptions.ProfileNotFound:
        raise ValueError(f"{path} has no profile {profile}") from None
    except exceptions.ClientError as error:
        raise ValueError(f"{path}, profile {profile}: {type(error).__name__}") from None
    return dict(config)


def meaning_of(code: str | None, message: str, status: int) -> Meaning:
    text = message.lower()
    if status >= 500 and any(words in text for words in FULL):
        return "NO_CAPACITY"
    return MEANINGS.get(code or "", "INVALID" if status < 500 else "UNKNOWN")


@contextmanager
def _failures() -> Iterator[None]:
    """Turn the errors of the SDK into CallFailed. Their own texts have the whole request in them."""
    try:
        yield
    except CallFailed:
        raise
    except exceptions.ServiceError as error:
        text = str(error.message or "no message")
        if error.code is None and error.message:
            raise unreadable("oci") from None
        raise CallFailed(meaning_of(error.code, text, error.status), f"{error.code or error.status}: {text}") from None
    except exceptions.ConnectTimeout:
        raise CallFailed("LATER", "the provider could not be reached in time") from None
    except exceptions.RequestException as error:
        raise CallFailed("UNKNOWN", f"the connection failed: {type(error).__name__}") from None
    except exceptions.ClientError as error:
        raise CallFailed("CREDENTIALS", f"{type(error).__name__}: {error}") from None
    except AttributeError:  # an answer without the fields of a machine
        raise unreadable("oci") from None
    except ValueError as error:
        raise CallFailed("UNKNOWN", str(error)) from None
    except Exception as error:  # noqa: BLE001  the SDK lets errors of its libraries through
        raise unexpected("oci", error) from None
