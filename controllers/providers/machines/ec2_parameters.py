"""Builds the RunInstances parameters, as a pure function of the request and its launch template version.

The tier's fields take precedence over the template, and the template over rmctl's defaults. EC2 does not specify how
deeply it merges parameters with the template, so every structure that is sent repeats the template's values.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.resources.kinds.pool import RootVolume

TAGGED = ("instance", "volume", "network-interface")
HOST_HOPS, CONTAINER_HOPS = 1, 2
"""The hop limit for metadata service tokens. A container's bridge adds one hop."""

Template = Mapping[str, Any]
"""A template version's `LaunchTemplateData`. Empty if the request has no template."""


def run_parameters(
    request: MachineRequest, tags: Mapping[str, str], template: Template, root_device: str | None
) -> dict[str, Any]:
    """Return all RunInstances parameters except the client token.

    `root_device` is the device name of the image's root volume, needed only if the request configures that volume.
    A request stored by an earlier release must still produce the same parameters, or EC2 rejects the retry's token.
    Raises CallFailed if the template conflicts with the request.
    """
    conflict = next(_conflicts(request, template, root_device), None)
    if conflict is not None:
        raise template_error(request, conflict)
    parameters: dict[str, Any] = {
        "MinCount": 1,
        "MaxCount": 1,
        **({"ImageId": request.image} if request.image else {}),
        "InstanceType": request.instance_type,
        "InstanceInitiatedShutdownBehavior": template.get("InstanceInitiatedShutdownBehavior", "terminate"),
        "MetadataOptions": _metadata_options(request, template),
        "TagSpecifications": _tag_specifications(request, tags, template),
        **_network(request, template),
    }
    if request.instance_profile:
        kind = "Arn" if request.instance_profile.startswith("arn:") else "Name"
        parameters["IamInstanceProfile"] = {kind: request.instance_profile}
    if request.user_data:
        parameters["UserData"] = request.user_data
    if request.launch_mode == "spot":
        once = {"SpotInstanceType": "one-time", "InstanceInterruptionBehavior": "terminate"}
        parameters["InstanceMarketOptions"] = {"MarketType": "spot", "SpotOptions": once | _spot_options(template)}
    if request.root_volume is not None:
        parameters["BlockDeviceMappings"] = _block_devices(request.root_volume, template, root_device)
    if request.capacity_reservation is not None:
        parameters["CapacityReservationSpecification"] = _reservation(request.capacity_reservation)
    if request.launch_template is not None:
        reference = request.launch_template
        parameters["LaunchTemplate"] = {"LaunchTemplateId": reference.id, "Version": str(reference.version)}
    return parameters


def template_error(request: MachineRequest, problem: str) -> CallFailed:
    reference = request.launch_template
    assert reference is not None
    return CallFailed("INVALID", f"version {reference.version} of launch template {reference.id} {problem}")


def _conflicts(request: MachineRequest, template: Template, root_device: str | None) -> Iterator[str]:
    """Yield the template settings that rmctl can neither honour nor safely override."""
    if template.get("UserData"):
        yield "has user data, which rmctl's boot script would replace; move it to machine.setup"
    if template.get("DisableApiTermination"):
        yield "enables termination protection, so rmctl could not terminate the instance; disable it"
    if template.get("MetadataOptions", {}).get("HttpEndpoint") == "disabled":
        yield "disables the metadata service, from which the instance reads its boot script; enable it"
    market = template.get("InstanceMarketOptions", {}).get("MarketType")
    if market is not None and (market == "spot") != (request.launch_mode == "spot"):
        yield f"has market type {market}, but the tier's launchMode is {request.launch_mode}; they must match"
    spot = _spot_options(template)
    if spot.get("SpotInstanceType") == "persistent" or spot.get("InstanceInterruptionBehavior") in (
        "stop",
        "hibernate",
    ):
        yield "makes a persistent spot request, which relaunches instances on its own; use a one-time request"
    for interface in template.get("NetworkInterfaces", ()):
        if any(interface.get(name) for name in ("NetworkInterfaceId", "PrivateIpAddress", "PrivateIpAddresses")):
            yield "specifies a network interface or private address, which only one instance can use; remove it"
    volume, volume_type = request.root_volume, _root_ebs(template, root_device).get("VolumeType")
    if volume is not None and volume_type not in (None, volume.type):
        yield f"has a root volume of type {volume_type}, but rootVolume.type is {volume.type}; they must match"


def _metadata_options(request: MachineRequest, template: Template) -> dict[str, Any]:
    has_role = request.instance_profile or template.get("IamInstanceProfile")
    hops = CONTAINER_HOPS if request.containers and has_role else HOST_HOPS
    options = {name: value for name, value in template.get("MetadataOptions", {}).items() if name != "State"}
    return {"HttpTokens": "required", "HttpPutResponseHopLimit": hops, **options}


def _tag_specifications(request: MachineRequest, tags: Mapping[str, str], template: Template) -> list[dict[str, Any]]:
    by_resource: dict[str, dict[str, str]] = {resource: {} for resource in TAGGED}
    for specification in template.get("TagSpecifications", ()):
        inherited = {tag["Key"]: tag.get("Value", "") for tag in specification.get("Tags", ())}
        by_resource.setdefault(specification["ResourceType"], {}).update(inherited)
    defaults = {key: value for key, value in tags.items() if key == "Name" and key not in request.tags}
    required = {key: value for key, value in tags.items() if key not in defaults}
    for resource in TAGGED:
        by_resource[resource] = defaults | by_resource[resource] | required
    return [
        {"ResourceType": resource, "Tags": [{"Key": key, "Value": value} for key, value in sorted(merged.items())]}
        for resource, merged in by_resource.items()
    ]


def _network(request: MachineRequest, template: Template) -> dict[str, Any]:
    parameters: dict[str, Any] = {}
    if request.zone and not request.subnet:
        placement = {
            name: value for name, value in template.get("Placement", {}).items() if name != "AvailabilityZoneId"
        }
        parameters["Placement"] = placement | {"AvailabilityZone": request.zone}
    if template.get("NetworkInterfaces"):
        # EC2 rejects an instance-level subnet or security group if there are network interfaces, even from a template.
        if request.subnet or request.security_groups:
            parameters["NetworkInterfaces"] = _interfaces(request, template["NetworkInterfaces"])
        return parameters
    if request.subnet:
        parameters["SubnetId"] = request.subnet
    if request.security_groups:
        parameters["SecurityGroupIds"] = list(request.security_groups)
    return parameters


def _interfaces(request: MachineRequest, inherited: list[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the template's network interfaces, with the tier's subnet and security groups set on the primary one.

    Any other interface that has no subnet, or that shared the primary's subnet, is also moved to the tier's subnet.
    """
    interfaces = [dict(interface) for interface in inherited]
    primary = next((nic for nic in interfaces if not nic.get("DeviceIndex") and not nic.get("NetworkCardIndex")), None)
    if primary is None:
        primary = {}
        interfaces.insert(0, primary)
    primary["DeviceIndex"] = 0
    if request.security_groups:
        primary["Groups"] = list(request.security_groups)
    if request.subnet:
        replaced = (None, primary.get("SubnetId"))
        for interface in interfaces:
            if interface.get("SubnetId") in replaced:
                interface["SubnetId"] = request.subnet
    return interfaces


def _spot_options(template: Template) -> dict[str, Any]:
    return dict(template.get("InstanceMarketOptions", {}).get("SpotOptions", {}))


def _block_devices(volume: RootVolume, template: Template, root_device: str | None) -> list[Mapping[str, Any]]:
    inherited = _root_ebs(template, root_device)
    ebs = {**inherited, "VolumeSize": volume.size_gib, "VolumeType": volume.type}
    ebs.setdefault("DeleteOnTermination", True)
    if volume.iops is not None:
        ebs["Iops"] = volume.iops
    others = [
        mapping for mapping in template.get("BlockDeviceMappings", ()) if mapping.get("DeviceName") != root_device
    ]
    return [{"DeviceName": root_device, "Ebs": ebs}, *others]


def _root_ebs(template: Template, root_device: str | None) -> Mapping[str, Any]:
    mappings = template.get("BlockDeviceMappings", ())
    return next((mapping.get("Ebs", {}) for mapping in mappings if mapping.get("DeviceName") == root_device), {})


def _reservation(reservation: str) -> dict[str, Any]:
    if not reservation.startswith("arn:"):
        return {"CapacityReservationTarget": {"CapacityReservationId": reservation}}
    return {
        "CapacityReservationPreference": "capacity-reservations-only",  # a full group would fall back to on-demand
        "CapacityReservationTarget": {"CapacityReservationResourceGroupArn": reservation},
    }
