"""Associates Elastic IPs with instances."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from types import MappingProxyType
from typing import Any

from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.controllers.runtime.driver import Safety
from rmctl.controllers.runtime.retry import exponential_delay
from rmctl.resources.records.effect import Absent, Applied, ApplyResult, Deferred, EffectRecord, Observation
from rmctl.resources.records.effect_kinds import ASSOCIATE_ADDRESS

PROVIDER = "addresses"
MIN_RETRY_SECONDS, MAX_RETRY_SECONDS = 1.0, 60.0
Calling = Callable[[str, str], AbstractContextManager[Any]]


class ElasticIpDriver:
    """`calling` yields an AWS client for a service and a region. It is None if the server has no AWS settings."""

    provider = PROVIDER
    creates = frozenset({ASSOCIATE_ADDRESS})
    safe: Mapping[str, Safety] = MappingProxyType({ASSOCIATE_ADDRESS: "condition"})

    def __init__(self, calling: Calling | None) -> None:
        self._calling = calling

    def observe(self, _effect: EffectRecord, _reader: object) -> Observation:
        return Absent()  # `apply` reads the association first

    def apply(self, effect: EffectRecord) -> ApplyResult:
        """A call whose response was lost is confirmed by the retry."""
        allocation, instance = effect.request["allocation"], effect.request["instance"]
        delay = exponential_delay(effect.attempts, MIN_RETRY_SECONDS, MAX_RETRY_SECONDS)
        if self._calling is None:
            return Deferred("the server's settings have no [aws] section", MAX_RETRY_SECONDS, "NO_ACCESS")
        try:
            with self._calling("ec2", effect.request["region"]) as ec2:
                held = ec2.describe_addresses(Filters=[{"Name": "instance-id", "Values": [instance]}])["Addresses"]
                allocations = [each["AllocationId"] for each in held]
                if allocations and allocation not in allocations:
                    return Deferred(
                        f"{instance} already has {allocations[0]}, and an instance takes one", delay, "TAKEN"
                    )
                if not allocations:
                    if (interface := _find_primary_interface(ec2, instance)) is None:
                        return Deferred(f"{instance} has no network interface", delay, "NOT_FOUND")
                    ec2.associate_address(
                        AllocationId=allocation, NetworkInterfaceId=interface, AllowReassociation=True
                    )
        except CallFailed as error:
            return Deferred(str(error), delay, error.kind)
        return Applied(instance)


def _find_primary_interface(ec2: Any, instance: str) -> str | None:
    """EC2 associates an address by instance ID only if the instance has exactly one interface.

    The list is unordered, and each network card has its own device 0.
    """
    for reservation in ec2.describe_instances(InstanceIds=[instance])["Reservations"]:
        for interface in reservation["Instances"][0].get("NetworkInterfaces", ()):
            attachment = interface["Attachment"]
            if (attachment.get("NetworkCardIndex", 0), attachment["DeviceIndex"]) == (0, 0):
                return str(interface["NetworkInterfaceId"])
    return None
