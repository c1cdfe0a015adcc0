"""What the core knows about each cloud. A provider file has none of the traits of AWS or OCI."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from rmctl.resources.names import label_problem

SSM_PREFIX = "resolve:ssm:"
"""Marks an image that is given as a Systems Manager parameter."""
LABEL_PREFIX = "rmctl-"
"""The prefix of the labels that identify the instances of a provider file. Many clouds allow no colon in a label."""
FILE_TABLE_PREFIX = "providers."
EC2_OWN_QUOTA = re.compile(r"dl|hpc|inf|mac|trn|[fgpux]")
"""Prefixes of the EC2 instance types that do not count against the standard instance quota."""
EFFECT_PROVIDERS = ("addresses", "agents", "certificates", "definition", "messages")
"""The drivers that are not clouds. A provider of the same name would claim their effects."""


class IdFormat(NamedTuple):
    pattern: re.Pattern[str]
    description: str


def _ec2_quota(instance_type: str, launch_mode: str) -> str:
    if launch_mode == "spot" and instance_type.startswith("p5"):  # on demand, all P types share a quota
        return "p5"
    own = EC2_OWN_QUOTA.match("g" if instance_type.startswith("vt") else instance_type)
    return "standard" if own is None else own[0]


def _series_quota(instance_type: str, _launch_mode: str) -> str:
    """All sizes of a series such as VM.Standard2 share a quota."""
    return instance_type.rpartition(".")[0]


def _own_quota(instance_type: str, _launch_mode: str) -> str:
    return instance_type


@dataclass(frozen=True)
class CloudTraits:
    has_regional_subnets: bool = False
    """A subnet spans all zones, so launches use the tier's first subnet and rotate through its zones."""
    quota_of: Callable[[str, str], str] = _own_quota
    """Maps an instance type and a launch mode to a key that is equal for the types that share a quota."""
    has_zonal_quotas: bool = False
    has_flexible_shapes: bool = False
    reports_prices: bool = False
    stock_images: tuple[str, ...] = ()
    resolves_image_parameters: bool = False
    reservation_id: IdFormat | None = None
    reserved_tag_prefix: str = ""
    tag_setter: str = ""
    """Who sets the tags that have the reserved prefix."""
    agent_flags: tuple[str, ...] = ()
    lacks_launch_tokens: bool = False
    """A repeated launch creates a second instance, so a launch whose outcome is unknown is never sent again."""
    has_incomplete_listings: bool = False
    """An instance that is not listed may still be running. It has ended only once its termination has succeeded."""
    cuts_power: bool = False
    """A termination does not wait for the operating system, so it is sent only after the jobs have stopped."""


PROVIDER_FILE = CloudTraits(
    has_regional_subnets=True,
    reserved_tag_prefix=LABEL_PREFIX,
    tag_setter="rmctl",
    lacks_launch_tokens=True,
    has_incomplete_listings=True,
    cuts_power=True,
)
BUILT_IN: Mapping[str, CloudTraits] = MappingProxyType(
    {
        "aws": CloudTraits(
            quota_of=_ec2_quota,
            reports_prices=True,
            stock_images=("debian-12", "debian-13", "ubuntu-24.04"),
            resolves_image_parameters=True,
            reservation_id=IdFormat(
                re.compile(r"cr-[0-9a-f]+|arn:aws[a-z-]*:resource-groups:[a-z0-9-]+:\d+:group/\S+"),
                "an ID such as cr-0123456789abcdef0, or the ARN of a resource group",
            ),
            reserved_tag_prefix="aws:",
            tag_setter="AWS",
            agent_flags=("--metadata", "ec2"),
        ),
        "oci": CloudTraits(
            has_regional_subnets=True,
            quota_of=_series_quota,
            has_zonal_quotas=True,
            has_flexible_shapes=True,
            stock_images=("ubuntu-24.04",),
            reservation_id=IdFormat(
                re.compile(r"ocid1\.capacityreservation\.\S+"), "an OCID such as ocid1.capacityreservation.oc1.…"
            ),
        ),
    }
)
OWN_MACHINES = CloudTraits()
OWN_MACHINE_NAMES = ("local-servers", "agent")
"""The kind of a tier, and the provider of a node, that rmctl does not launch."""


def traits_of(provider: str) -> CloudTraits:
    """`provider` is a tier's kind or a node's provider."""
    return OWN_MACHINES if provider in OWN_MACHINE_NAMES else BUILT_IN.get(provider, PROVIDER_FILE)


def is_provider_file(provider: str) -> bool:
    return traits_of(provider) is PROVIDER_FILE


def settings_table(provider: str) -> str:
    """Return the table of the server's settings that gives access to a provider."""
    return FILE_TABLE_PREFIX + provider if is_provider_file(provider) else provider


def provider_name_problem(name: str) -> str | None:
    """Return why a provider file cannot have this name, or None if it can."""
    if name in EFFECT_PROVIDERS or not is_provider_file(name):
        return "is reserved"
    return label_problem(name)
