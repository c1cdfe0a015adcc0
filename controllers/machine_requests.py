"""Orders for machines: what a pass over a node asks of a cloud, and how it reads the answer.

`launch_effect` and `terminate_effect` make the effects. The drivers of `controllers/providers/machines` carry them out.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Annotated, Literal

from pydantic import Field

from rmctl.resources.canonical_json import canonical
from rmctl.resources.kinds.boot_rules import TOKEN_PLACEHOLDER
from rmctl.resources.kinds.pool import LaunchTemplate, RootVolume
from rmctl.resources.model import Bool, Count, Frozen, Text
from rmctl.resources.records.effect import Effect

RUN, TERMINATE = "RunMachine", "TerminateMachine"
ENDED_ANNOTATION = "rmctl/machine-ended"
"""Of a node whose machine its provider no longer has: since when that is known."""
UNREACHABLE_BACKOFF_SECONDS = 180.0
"""How long a tier is avoided after its provider has not responded to a launch."""
CREDENTIALS_SECONDS = 300.0
"""How long nothing is ordered in a place after a refusal of the server's credentials."""
JOIN_TOKEN = TOKEN_PLACEHOLDER
"""In `userData`: the driver puts the join token of the effect here."""

Refusal = Literal[
    "NO_CAPACITY",
    "SUBNET_FULL",
    "NOT_OFFERED",
    "QUOTA",
    "CREDENTIALS",
    "INVALID",
    "TERMINATED",
    "RECLAIMED",
    "EXPIRED",
    "PROTECTED",
]
"""The codes of rejected effects."""
REFUSALS: Mapping[Refusal, str] = MappingProxyType(
    {
        "NO_CAPACITY": "the zone has no such machine now: try another zone or type, and this one again in minutes",
        "SUBNET_FULL": "the subnet has no free address: try another subnet",
        "NOT_OFFERED": "the zone does not have this type at all: leave the two out for hours",
        "QUOTA": "the account may not have more of these: try another tier, and tell people",
        "CREDENTIALS": "the server's credentials are refused: tell people, and ask again in minutes",
        "INVALID": "the request is wrong: tell people; the same request fails again",
        "TERMINATED": "the machine was launched and has ended: order the next one",
        "RECLAIMED": "the provider has taken the machine back: order the next one",
        "EXPIRED": "the outcome was unknown for so long that a retry could launch a second machine: order the next one",
        "PROTECTED": "the machine is protected from termination: tell people",
    }
)
"""What a pass does about each."""


class MachineRequest(Frozen):
    """Everything that a launch sends, but the join token. Equal requests of one effect are one machine.

    Effects store it without its defaults. A new field's default must therefore leave the provider's call unchanged.
    """

    node: Text
    pool: Text
    tier: Text
    region: Text
    zone: Text | None = None
    subnet: Text | None = None
    instance_type: Text
    launch_mode: Literal["on-demand", "spot", "reserved"] = "on-demand"
    capacity_reservation: Text | None = None
    launch_template: LaunchTemplate | None = None
    image: Text = ""
    """Empty for the image of the launch template."""
    containers: Bool = False
    """Whether the instance runs containers, which then need to reach its role's credentials."""
    security_groups: tuple[Text, ...] = ()
    instance_profile: Text | None = None
    root_volume: RootVolume | None = None
    tags: dict[Text, Text] = Field(default_factory=dict)
    vcpus: Count = 0
    """With `memory_mib`, the nominal size to request for a flexible OCI shape; 0 for other types."""
    memory_mib: Annotated[Count, Field(alias="memoryMiB")] = 0
    user_data: Text = ""
    """The script of the first boot: see `boot_script`."""


@dataclass(frozen=True)
class Machine:
    """A machine of this fleet, as its provider lists it."""

    provider_id: str
    """REGION/ID"""
    node: str
    effect: str
    """The id of the effect that launched it."""
    state: Literal["starting", "running", "stopped", "ended"]
    launched_at: float
    reason: Refusal | None = None
    """Why it ended, unless somebody terminated it. Capacity may turn out to be missing after the launch."""
    message: str = ""
    tags: Mapping[str, str] = field(default_factory=dict)
    instance_type: str = ""
    zone: str = ""

    @property
    def stands(self) -> bool:
        """Whether it exists, and so may cost money."""
        return self.state != "ended"


def launch_effect(provider: str, number: int, request: MachineRequest) -> Effect:
    """The effect that launches the machine of a node, at the attempt `number`."""
    document = request.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    return Effect(RUN, f"run/{number}", provider, document, target=request.node)


def terminate_effect(provider: str, number: int, node: str, provider_id: str) -> Effect:
    """The effect that terminates the machine of a node."""
    request = {"node": node, "providerId": provider_id}
    return Effect(TERMINATE, f"terminate/{number}", provider, request, target=node)


def client_token(effect: str, request: Mapping[str, object]) -> str:
    """The token by which a provider recognises a repeated request: 64 hexadecimal digits."""
    return hashlib.sha256(canonical({"effect": effect, "request": request}).encode()).hexdigest()
