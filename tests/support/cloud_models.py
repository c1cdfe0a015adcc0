"""Request validation for the mock clouds, driven by the API models that ship with botocore and the OCI SDK.

The SDKs check little before they send a request. These functions check names, types, enums and required fields
against the models, and then the limits that the models state only in their documentation strings.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from functools import cache
from typing import Any

import botocore.session

EBS_SIZES_GIB = {"gp2": (1, 16_384), "gp3": (1, 65_536), "io1": (4, 16_384), "io2": (4, 65_536), "standard": (1, 1024)}
EBS_IOPS = {"gp3": (3000, 80_000), "io1": (100, 64_000), "io2": (100, 256_000)}
OCI_PRIMITIVES = {"str": str, "int": int, "float": int | float, "bool": bool, "object": object, "datetime": str}


class BadRequest(Exception):
    """A request that the provider would reject with status 400 and this error code."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def require(condition: object, code: str, message: str) -> None:
    if not condition:
        raise BadRequest(code, message)


@cache
def ec2_model() -> Any:
    return botocore.session.get_session().get_service_model("ec2")


def parse_ec2_form(form: Mapping[str, str]) -> dict[str, Any]:
    """Decode a call's parameters into the form in which they were passed to boto3. Raises BadRequest."""
    shape = ec2_model().operation_model(form["Action"]).input_shape
    unread = {name: value for name, value in form.items() if name not in ("Action", "Version")}
    parameters = _take(unread, shape, "")
    require(not unread, "UnknownParameter", f"unknown parameters: {', '.join(unread)}")
    return parameters


def _take(form: dict[str, str], shape: Any, path: str) -> Any:
    """Remove the value at `path` from the form and return it, or None if there is none."""
    if path and not any(name == path or name.startswith(f"{path}.") for name in form):
        return None
    if shape.type_name == "structure":
        paths = {name: f"{path}.{_wire_name(name, member)}".lstrip(".") for name, member in shape.members.items()}
        members = {name: _take(form, member, paths[name]) for name, member in shape.members.items()}
        for name in shape.required_members:
            require(members[name] is not None, "MissingParameter", f"{paths[name]} is required")
        return {name: value for name, value in members.items() if value is not None}
    if shape.type_name == "list":
        items: list[Any] = []
        while (item := _take(form, shape.member, f"{path}.{len(items) + 1}")) is not None:
            items.append(item)
        return items
    text = form.pop(path)
    allowed = ("true", "false") if shape.type_name == "boolean" else getattr(shape, "enum", ())
    # moto checks instance types, with the error code of each action.
    require(
        not allowed or shape.name == "InstanceType" or text in allowed,
        "InvalidParameterValue",
        f"{path} cannot be {text}",
    )
    return text == "true" if shape.type_name == "boolean" else int(text) if shape.type_name == "integer" else text


def _wire_name(name: str, member: Any) -> str:
    wire: str = member.serialization.get("queryName") or member.serialization.get("name", name)
    return wire[0].upper() + wire[1:]


def check_run_instances(launch: Mapping[str, Any]) -> None:
    """`launch` is the request merged over its launch template. Raises BadRequest."""
    invalid, combination = "InvalidParameterValue", "InvalidParameterCombination"
    require(launch.get("ImageId"), "MissingParameter", "ImageId is required")
    require(len(base64.b64decode(launch.get("UserData", ""))) <= 16_384, invalid, "UserData exceeds 16384 bytes")
    hops = launch.get("MetadataOptions", {}).get("HttpPutResponseHopLimit", 1)
    require(1 <= hops <= 64, invalid, f"HttpPutResponseHopLimit cannot be {hops}")
    for name in ("SubnetId", "SecurityGroupIds") if launch.get("NetworkInterfaces") else ():
        require(name not in launch, combination, f"NetworkInterfaces excludes an instance-level {name}")
    spot = launch.get("InstanceMarketOptions", {}).get("MarketType") == "spot"
    targeted = "CapacityReservationTarget" in launch.get("CapacityReservationSpecification", {})
    require(not (spot and targeted), combination, "a spot instance cannot target a capacity reservation")
    for specification in launch.get("TagSpecifications", ()):
        keys = [tag["Key"] for tag in specification["Tags"]]
        require(len(keys) == len(set(keys)), invalid, "duplicate tag key")
        for tag in specification["Tags"]:
            valid = 0 < len(tag["Key"]) <= 127 and not tag["Key"].startswith("aws:") and len(tag["Value"]) <= 256
            require(valid, invalid, f"invalid tag {tag['Key']}")
    for mapping in launch.get("BlockDeviceMappings", ()):
        _check_ebs(mapping.get("Ebs", {}))


def _check_ebs(ebs: Mapping[str, Any]) -> None:
    kind = ebs.get("VolumeType", "gp2")
    require(kind not in ("io1", "io2") or "Iops" in ebs, "InvalidParameterCombination", f"{kind} requires Iops")
    require(kind in EBS_IOPS or "Iops" not in ebs, "InvalidParameterCombination", f"{kind} does not support Iops")
    for name, limits in (("VolumeSize", EBS_SIZES_GIB), ("Iops", EBS_IOPS)):
        if name in ebs and kind in limits:
            low, high = limits[kind]
            require(low <= ebs[name] <= high, "InvalidParameterValue", f"{name} of {kind} cannot be {ebs[name]}")


def check_oci_model(value: Any, type_name: str, path: str = "body") -> None:
    """Check a JSON value against a type of `oci.core.models`. Raises BadRequest."""
    from oci.core import models  # imported lazily, because it takes a second

    container = re.fullmatch(r"list\[(.+)\]|dict\(str, (.+)\)", type_name)
    expected: Any = OCI_PRIMITIVES.get(type_name, list if container and container[1] else dict)
    require(isinstance(value, expected), "InvalidParameter", f"{path} is not of type {type_name}")
    if container:
        for item in value if container[1] else value.values():
            check_oci_model(item, container[1] or container[2], f"{path}[]")
    if container or type_name in OCI_PRIMITIVES:
        return
    kind = getattr(models, type_name)
    if hasattr(kind, "get_subtype"):
        kind = getattr(models, kind.get_subtype(value))
    model = kind()
    unknown = value.keys() - set(model.attribute_map.values())
    require(not unknown, "InvalidParameter", f"{path} has unknown fields: {', '.join(sorted(unknown))}")
    for attribute, name in model.attribute_map.items():
        if name not in value:
            require("[Required]" not in getattr(kind, attribute).__doc__, "MissingParameter", f"{path}.{name}")
            continue
        check_oci_model(value[name], model.swagger_types[attribute], f"{path}.{name}")
        try:
            setattr(model, attribute, value[name])  # the setters check enums
        except ValueError as error:
            raise BadRequest("InvalidParameter", f"{path}.{name}: {error}") from None
        require(getattr(model, attribute) != "UNKNOWN_ENUM_VALUE", "InvalidParameter", f"{path}.{name}")


def check_launch_instance(details: Mapping[str, Any]) -> None:
    """Raises BadRequest."""
    invalid = "InvalidParameter"
    check_oci_model(details, "LaunchInstanceDetails")
    require(details.get("createVnicDetails", {}).get("subnetId"), "MissingParameter", "subnetId is required")
    require(details["sourceDetails"].get("imageId"), "MissingParameter", "imageId is required")
    size = details["sourceDetails"].get("bootVolumeSizeInGBs", 50)
    require(50 <= size <= 32_768, invalid, f"bootVolumeSizeInGBs cannot be {size}")
    metadata = sum(len(key) + len(value) for key, value in details.get("metadata", {}).items())
    require(metadata <= 32_000, invalid, "metadata exceeds 32000 bytes")
    both = details.get("capacityReservationId") and "preemptibleInstanceConfig" in details
    require(not both, invalid, "a preemptible instance cannot use a capacity reservation")
    config = details.get("shapeConfig")
    if config is None:
        return
    shape = details["shape"]
    require(shape.endswith((".Flex", ".Generic")), invalid, f"shapeConfig is not valid for the fixed shape {shape}")
    vcpus = config.get("vcpus", 2)
    require(vcpus > 0 and vcpus % 2 == 0, invalid, f"vcpus must be a multiple of 2, got {vcpus}")
    ocpus = config.get("ocpus", vcpus if ".A1." in shape else vcpus / 2)
    ratio = config.get("memoryInGBs", ocpus) / ocpus
    require(1 <= ratio <= 64, invalid, f"memory per OCPU must be 1 to 64 GB, got {ratio:g}")
