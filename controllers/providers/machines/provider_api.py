"""The values that a provider file exchanges with the server. Every call imports this module, so it stays light."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

RefusalCode = Literal["NO_CAPACITY", "QUOTA", "CREDENTIALS", "INVALID", "THROTTLED"]
InstanceState = Literal["running", "stopped", "ended"]


@dataclass(frozen=True)
class Config:
    """A provider's table in the server's settings."""

    credentials: str = field(default="", repr=False)
    """The text of the credentials file, without surrounding whitespace."""
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Launch:
    """The instance to launch."""

    name: str
    """The node's name, which is a valid host name."""
    labels: Mapping[str, str]
    """To be stored with the instance, and returned by `list_instances`."""
    user_data: str = field(repr=False)
    """A shell script to run as root when the instance boots. It contains the join token."""
    region: str
    instance_type: str
    image: str
    zone: str | None = None
    subnet: str | None = None
    security_groups: tuple[str, ...] = ()
    disk_gib: int | None = None
    spot: bool = False


@dataclass(frozen=True)
class Instance:
    """An instance that exists at the provider."""

    id: str | int
    """What `terminate` and `console` receive, as a string. It must be the same in `launch` and in
    `list_instances`, and must never be given to another machine."""
    labels: Mapping[str, str]
    state: InstanceState = "running"
    """`running` includes booting and shutting down. `stopped` can be started again, and `ended` cannot."""
    instance_type: str = ""
    zone: str = ""

    def __post_init__(self) -> None:
        if not isinstance(self.id, str | int) or self.id == "":
            raise TypeError(f"Instance.id must be a string or a number, got {self.id!r}")
        if not isinstance(self.labels, Mapping):
            raise TypeError(f"Instance.labels must be a dict, got {type(self.labels).__name__}")
        if self.state not in get_args(InstanceState):
            raise ValueError(f"Instance.state must be one of {', '.join(get_args(InstanceState))}, got {self.state!r}")


class Refused(Exception):
    """The provider did nothing. After any other exception, rmctl assumes that the call may have taken effect."""

    def __init__(self, code: RefusalCode, message: str) -> None:
        if code not in get_args(RefusalCode):
            raise ValueError(f"Refused takes one of {', '.join(get_args(RefusalCode))}, got {code!r}")
        super().__init__(message)
        self.code = code
