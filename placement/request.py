"""The request to place one job."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from rmctl.placement.amounts import RESOURCES, Amounts
from rmctl.placement.devices.matching import Ask, DeviceRequest, device_request
from rmctl.placement.errors import InvalidRequest

ANY_VALUE = "*"
CAPABILITY_PREFIX = "rmctl/cap."
DRIVER_PREFIX = "rmctl/driver."
SYSTEM_PREFIX = "rmctl/"
PORT = re.compile(r"[1-9]\d{0,4}/(tcp|udp|sctp)")
SameZone = Literal["hard", "soft", "off"]
SparePreference = Literal["avoid", "prefer", "any"]


class Forbid(NamedTuple):
    """Failure domains of the primary copy that a backup copy avoids if it can."""

    nodes: frozenset[str] = frozenset()
    zones: frozenset[str] = frozenset()
    """With "" if the zone of one of the primary's nodes is unknown."""
    clouds: frozenset[str] = frozenset()
    zone_clouds: frozenset[str] = frozenset()
    """The clouds that `zones` are in."""

    def may_share_zone(self, zone: str, cloud: str) -> bool:
        """An unknown zone, on either side, may be any zone of its cloud."""
        if zone and zone in self.zones:
            return True
        return cloud in self.zone_clouds and (not zone or "" in self.zones)


NO_FORBID = Forbid()


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """One job to place. Owners are written as PROJECT/BUNDLE.ROLE.JOB. The caller decides when it is time to start."""

    owner: str
    pool: str
    bundle: str
    role: str
    job: str
    amounts: Amounts
    room: Amounts | None = None
    """The amounts that a node must have free: for the first job of a co-located group those of all. None: `amounts`."""
    ports: tuple[str, ...] = ()
    group_ports: tuple[str, ...] = ()
    """Ports of the whole co-located group, for its first job."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """Required labels with their values, "*" for any value. The first one that a node lacks is reported."""
    pin: str | None = None
    """The only node that may be used."""
    excluded: Mapping[str, str] = field(default_factory=dict)
    """Nodes that must not be used, with the reason."""
    second_chance: frozenset[str] = frozenset()
    """Excluded nodes that are tried again before a machine is started or the request is refused."""
    exclusive: bool = False
    together: frozenset[str] = frozenset()
    """Owners that must be on the same node."""
    separate: frozenset[str] = frozenset()
    """Owners that must be on other nodes."""
    members: frozenset[str] = frozenset()
    """Owners that do the same work, and are better on other nodes."""
    forbid: Forbid = NO_FORBID
    same_zone: SameZone = "off"
    peers: frozenset[str] = frozenset()
    """Owners of the same copy of the bundle, for `same_zone`."""
    images: frozenset[str] = frozenset()
    template: str | None = None
    override_reservation: bool = False
    """Whether a spare that is reserved for other templates may be used."""
    spare: SparePreference = "any"
    tenant: str | None = None
    devices: tuple[Ask, ...] = ()
    group_devices: tuple[Ask, ...] = ()
    """Devices for the rest of the co-located group, for its first job."""
    lease: bool = False
    """Takes the whole node, even if it is closed to new jobs, but not if it is dedicated to another tenant."""
    start: float | None = None
    end: float | None = None
    """Everything must be free from `start` until before `end`, in unix seconds. None: without a limit."""
    at_once: bool = True
    """The job starts as soon as it is placed, so a job that should have left by now is still in its way."""
    service: bool = False
    """Of a node service. Its node is the one that `pin` names, also if that takes no other jobs."""
    holders: frozenset[str] = frozenset()
    """The names by which a reservation can be meant for this job: PROJECT/BUNDLE and the job's own."""
    want: DeviceRequest | None = field(init=False, repr=False, compare=False)
    """All devices that must be free; None if no devices are requested."""

    def __post_init__(self) -> None:
        asks = self.devices + self.group_devices
        object.__setattr__(self, "want", device_request(asks, len(self.devices)) if asks else None)
        if self.start is not None and self.end is not None and self.end <= self.start:
            raise InvalidRequest("end", "must be after the start")
        for name, amounts in (("amounts", self.amounts), ("room", self.asked)):
            _check_amounts(name, amounts)
            if self.want is None and not self.lease and not any(amounts):
                raise InvalidRequest(name, "requests nothing")
        if not self.asked.covers(self.amounts):
            raise InvalidRequest("room", "must not be less than the job's own amounts")
        for port in self.asked_ports:
            if not PORT.fullmatch(port) or int(port.split("/")[0]) > 65535:
                raise InvalidRequest("ports", f'"{port}" is not PORT/tcp, PORT/udp or PORT/sctp')

    @property
    def asked(self) -> Amounts:
        """The amounts that a node must have free."""
        return self.amounts if self.room is None else self.room

    @property
    def asked_ports(self) -> tuple[str, ...]:
        """Ports that must be free: the job's own, then those of the rest of its group."""
        if not self.group_ports:
            return self.ports
        return tuple(dict.fromkeys(self.ports + self.group_ports))

    @property
    def allies(self) -> frozenset[str]:
        """Owners that may share an exclusive node with this job: the job itself and its co-located group."""
        return self.together | {self.owner}


def _check_amounts(name: str, amounts: Amounts) -> None:
    for resource, amount in zip(RESOURCES, amounts, strict=True):
        if type(amount) is not int or amount < 0:
            raise InvalidRequest(name, f"{resource} must be a whole number of its smallest unit, not {amount!r}")


def capability_labels(capabilities: tuple[str, ...]) -> dict[str, str]:
    """The labels to require for a list of capabilities."""
    return {CAPABILITY_PREFIX + name: ANY_VALUE for name in capabilities}


CONTAINER = "container"
"""The driver that starts images."""


def driver_label(driver: str) -> str:
    """The label of nodes whose agent can start jobs with this driver."""
    return DRIVER_PREFIX + driver


def label_text(key: str, value: str) -> str:
    """A required label as people know it: `capability nvenc`, `a container engine`, `label disk=ssd`."""
    if key == driver_label(CONTAINER):
        return "a container engine"
    noun, name = "label", key
    for prefix, word in ((CAPABILITY_PREFIX, "capability"), (DRIVER_PREFIX, "driver")):
        if key.startswith(prefix):
            noun, name = word, key.removeprefix(prefix)
    return f"{noun} {name}" if value == ANY_VALUE else f"{noun} {name}={value}"


def project_of(owner: str) -> str:
    return owner.rpartition("/")[0]


def spoken_to(request: Request, owner: str) -> str:
    """An owner as the explanation of a request names it. Readers of one project never learn the names in another."""
    return spoken(owner) if project_of(owner) == project_of(request.owner) else "a job in another project"


def spoken(owner: str) -> str:
    """An owner as people write it: BUNDLE/ROLE/JOB."""
    return owner.rpartition("/")[2].replace(".", "/")
