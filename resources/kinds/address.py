"""Address: an IP address that follows a job, or floats among the edge nodes."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.kinds.route import Name
from rmctl.resources.model import Frozen, Instant, Text
from rmctl.resources.records.floating import check_ip
from rmctl.resources.resource import ManagedResource, Spec, Status

AddressObstacle = Literal["NotSetUp", "Unheard", "NoProxy", "NoKeepalived", "Drained"]


class ElasticIp(Frozen):
    """An Elastic IP that has already been allocated."""

    region: Annotated[Text, Field(pattern=r"^[a-z0-9-]{1,40}$")]
    """The region of the allocation."""
    allocation: Annotated[Text, Field(pattern=r"^eipalloc-[0-9a-f]{1,32}$")]
    """The allocation's ID, such as `eipalloc-0a1b`."""


class AddressSpec(Spec):
    """An IP address that one job entry, or the edge, uses by name. Set exactly one of `ip` and `aws`."""

    ip: Annotated[Text, AfterValidator(check_ip)] | None = None
    """An unused IPv4 address in the nodes' network. Each node that may hold it needs `rmctl node address`."""
    aws: ElasticIp | None = None
    """An Elastic IP, which is associated with the instance that runs the job."""
    project: Name = "default"
    """The project whose jobs may use the address. The edge may use any address."""

    @model_validator(mode="after")
    def _one_kind(self) -> AddressSpec:
        if (self.ip is None) == (self.aws is None):
            raise ValueError("expected exactly one of ip and aws")
        return self

    @property
    def identity(self) -> str:
        return self.ip or (self.aws.allocation if self.aws else "")


class ClosingHolder(Frozen):
    """An edge node that closes its connections before the address leaves it."""

    node: str
    """The node's name."""
    since: Instant
    """When the move began to wait."""
    is_requested: bool = False
    """Whether the node has been asked to. A proxy that is being stopped needs no request."""
    is_over: bool = False
    """Whether the move has stopped waiting."""


class AddressStatus(Status):
    """The observed state of an address."""

    user: str = ""
    """The bundle or edge that uses the address, such as `bundle/news`."""
    listed: tuple[str, ...] = ()
    """The nodes that should hold the address: those with a ready job in the active replica."""
    obstacles: dict[str, AddressObstacle] = Field(default_factory=dict)
    """Why each other edge node cannot take the edge's address. If none can, the holder stays listed."""
    holders: tuple[str, ...] = ()
    """The responding nodes that hold the address. There is one, except during a move or a network fault."""
    closing: ClosingHolder | None = None
    """Set during a planned move of the edge's address."""
    contested_since: Instant | None = None
    """Since when several nodes' latest reports have claimed the address."""
    ranks: dict[str, int] = Field(default_factory=dict)
    """The nonzero rank that each node has or may still have. The highest rank with a ready job holds the address."""
    steps: int = 0
    """The number of effects so far."""
    checked_at: Instant | None = None
    """When the holder of an Elastic IP was last confirmed with AWS."""


class Address(ManagedResource[AddressSpec, AddressStatus]):
    """An address resource."""
