"""Route: a host name or a port on the edge that leads to a bundle's ready jobs."""

from __future__ import annotations

import re
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.errors import InvalidField
from rmctl.resources.kinds.job_references import Place
from rmctl.resources.model import Bool, Frozen, Instant, Int, Text
from rmctl.resources.names import LABEL, MAX_LABEL, MAX_SUBDOMAIN, label_problem
from rmctl.resources.quoting import quoted
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.resource import Resource, Spec, Status

MAX_HOSTS = 200
DEFAULT_HOLD_SECONDS = 30
LISTEN = re.compile(r"([1-9][0-9]{0,4})/(tcp|udp)", re.ASCII)
CHAIN_KEY, PRIVATE_KEY = "tls.crt", "tls.key"
HTTP = "http"
"""The proxy that serves every host name. Each port has its own proxy, which is named like `9000/udp`."""


def check_host(value: str) -> str:
    """Return the host name in lower case. Raises ValueError."""
    host = value.lower()
    labels = host.split(".")
    is_valid = value.isascii() and all(LABEL.fullmatch(label) and len(label) <= MAX_LABEL for label in labels)
    if is_valid and len(labels) > 1 and len(host) <= MAX_SUBDOMAIN and not labels[-1].isdecimal():
        return host
    hint = (
        "with only letters, digits, hyphens and dots, and not an IP address"
        if value.isascii()
        else "in its ASCII form (xn--)"
    )
    raise ValueError(f"{quoted(value)} must be a host name such as app.example.com, {hint}")


def check_listen(value: str) -> str:
    if (match := LISTEN.fullmatch(value)) is None or int(match[1]) > 65535:
        raise ValueError(f"{quoted(value)} must be PORT/tcp or PORT/udp, with PORT from 1 to 65535")
    return value


def _label(value: str) -> str:
    if problem := label_problem(value):
        raise ValueError(f"{quoted(value)}: {problem}")
    return value


Name = Annotated[Text, AfterValidator(_label)]
PortNumber = Annotated[Int, Field(ge=1, le=65535)]


class OwnCertificate(Frozen):
    """A certificate that the user provides."""

    secret: Name
    """A secret in the same project, with the chain in `tls.crt` and the private key in `tls.key`, both as PEM."""


class RouteEntry(Frozen):
    """A host name or a port that the edge forwards to the job. Set exactly one of `host` and `listen`."""

    host: Annotated[Text, AfterValidator(check_host)] | None = None
    """A host name, which the edge serves over HTTPS. The job receives plain HTTP."""
    listen: Annotated[Text, AfterValidator(check_listen)] | None = None
    """A port that the edge opens, as `PORT/tcp` or `PORT/udp`."""
    port: PortNumber | None = None
    """The one of the job's `requiredHostPorts` that receives the traffic, by its host or container port. Defaults to
    the first one with the route's protocol."""
    certificate: OwnCertificate | None = None
    """The host's certificate. If unset, the edge orders one from its `acme` account."""
    hold_seconds: Annotated[Int, Field(ge=0, le=60)] | None = None
    """How long the edge holds a request while the entry's last ready job is being updated, restarted or moved. 0 turns
    holds off. Requires `host`, and defaults to 30."""

    @model_validator(mode="after")
    def _one_claim(self) -> RouteEntry:
        if (self.host is None) == (self.listen is None):
            raise ValueError("expected exactly one of host and listen")
        if self.certificate is not None and self.host is None:
            raise InvalidField("certificate", "requires host; a port is forwarded unchanged")
        if self.hold_seconds and self.host is None:
            raise InvalidField("holdSeconds", "requires host; a port's connections cannot be held")
        return self

    @property
    def max_hold_seconds(self) -> int:
        if self.host is None:
            return 0
        return DEFAULT_HOLD_SECONDS if self.hold_seconds is None else self.hold_seconds

    @property
    def claim(self) -> str:
        return self.host or self.listen or ""

    @property
    def proxy(self) -> str:
        return self.listen or HTTP

    @property
    def protocol(self) -> str:
        return "tcp" if self.listen is None else self.listen[-3:]


def route_name(claim: str) -> str:
    """Return the host name, or a name such as `9000-udp`. The two cannot clash, because a host name has a dot."""
    return claim.replace("/", "-")


class RouteSpec(RouteEntry, Spec):
    """One of a job entry's `routes`. Its bundle creates it, and keeps its backends up to date."""

    bundle: Text
    """The bundle that owns the route."""
    job: Text
    """The job entry that receives the traffic."""
    backends: tuple[Place, ...] = ()
    """The entry's ready jobs in the active replica. If none is ready, those that have a node."""
    is_ready: Bool = False
    """Whether the backends are ready."""
    has_ended: Bool = False
    """Whether the entry has reached its `endDateTime`."""
    has_standby: Bool = False
    """Whether the bundle has a backup replica. If so, a port route closes its connections to former backends."""
    held_switch: str = ""
    """Why the backends cannot serve, while a recent switch is holding back the bundle's failover."""
    hold_until: Instant | None = None
    """Set while the edge holds requests because the entry's last ready job is restarting: when the hold times out."""


class Issuance(Frozen):
    """The progress of obtaining a host's certificate."""

    state: Literal["Pending", "Ordering", "Valid", "Failed"] = "Pending"
    """`Pending`: waiting for the edge or the secret. `Ordering`: in progress. `Valid`: nothing to do until the renewal.
    `Failed`: the last attempt failed, and any earlier certificate is still served."""
    message: str = ""
    """What it is waiting for, or the error."""
    steps: int = 0
    """The number of effects so far."""
    failures: int = 0
    """The number of consecutive failed attempts."""
    failed_source: str = ""
    """The secret revision or the ACME account that those attempts used."""
    retry_at: Instant | None = None
    """When a failed order is repeated."""


class RouteStatus(Status):
    """The observed state of a route."""

    certificate: StoredCertificate | None = None
    """The certificate that the edge should serve."""
    issuance: Issuance | None = None
    """The progress of obtaining that certificate. Unset for a port."""
    in_use: tuple[Place, ...] = ()
    """The backends that a responding edge node may still be using. Their jobs wait before they stop."""
    edges: tuple[str, ...] = ()
    """The nodes that have confirmed the route's current configuration."""


class Route(Resource[RouteSpec, RouteStatus]):
    """A route resource."""
