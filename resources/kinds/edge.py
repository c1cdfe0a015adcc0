"""Edge: the nodes that accept traffic for the fleet's routes."""

from __future__ import annotations

from typing import Annotated

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.errors import InvalidField
from rmctl.resources.kinds.route import HTTP, Name, Network, PortNumber, RouteEntry, check_host, check_listen
from rmctl.resources.model import Bool, Frozen, Text
from rmctl.resources.names import route_name
from rmctl.resources.quoting import quoted
from rmctl.resources.resource import ManagedResource, Spec, Status
from rmctl.resources.selectors import valid_selector

SERVICE = "rmctl-edge"
LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"


def service_name(proxy: str) -> str:
    """Return the name of the node service that runs a proxy."""
    return SERVICE if proxy == HTTP else f"{SERVICE}-{route_name(proxy)}"


def _pattern(value: str) -> str:
    if "/" in value:
        return check_listen(value)
    try:
        if value != "*":
            check_host(f"any{value[1:]}" if value.startswith("*.") else value)
    except ValueError:
        raise ValueError(f"{quoted(value)} must be a host name, *.DOMAIN, PORT/tcp, PORT/udp or *") from None
    return value.lower()


class Acme(Frozen):
    """The account with which certificates are ordered, using the HTTP-01 challenge."""

    email: Annotated[Text, Field(pattern=r"^[^@\s,]+@[^@\s,]+$", max_length=254)] | None = None
    """The contact address for the certificate authority."""
    agree_to_terms: Bool
    """Must be true: you accept the certificate authority's terms of service."""
    directory: Annotated[Text, Field(pattern=r"^https://\S+$", max_length=1024)] = LETS_ENCRYPT
    """The certificate authority's ACME directory."""
    ca_certificate: Annotated[Text, Field(max_length=65536)] | None = None
    """For a private authority, the PEM certificate that the directory's own certificate must be signed by."""

    @model_validator(mode="after")
    def _terms(self) -> Acme:
        if not self.agree_to_terms:
            raise InvalidField("agreeToTerms", "must be true; without it, no certificate can be ordered")
        return self


class EdgeSpec(Spec):
    """The nodes that run the proxies for all routes. A fleet has at most one edge."""

    nodes: Annotated[Text, AfterValidator(valid_selector)]
    """A label selector, such as `edge=yes`. An empty string selects every node."""
    http_port: PortNumber = 80
    """The port for redirects and ACME challenges. A public authority connects to port 80."""
    https_port: PortNumber = 443
    """The port on which host names are served."""
    ipv6: Bool = False
    """Whether the proxies also listen on IPv6. Check first that the nodes' firewall rules cover it."""
    trusted_proxies: Annotated[tuple[Network, ...], Field(max_length=1000)] = ()
    """The addresses or networks of the load balancers or CDN in front of the edge. For their requests, the last address
    in `X-Forwarded-For` is the client's, and `X-Forwarded-Proto: https` counts as HTTPS."""
    acme: Acme | None = None
    """If set, each host without its own certificate gets one automatically."""
    address: Name | None = None
    """An address that floats among the edge nodes."""
    allow: dict[Name, tuple[Annotated[Text, AfterValidator(_pattern)], ...]] | None = None
    """What each project may claim: host names, `*.example.com` for all names below a domain, ports such as `9000/udp`,
    or `*` for anything. If unset, the first project to ask for a host or port gets it."""
    request_log: Bool = True
    """Whether the request log includes the client's address and the path. The rest is logged either way."""

    @model_validator(mode="after")
    def _ports(self) -> EdgeSpec:
        if self.http_port == self.https_port:
            raise InvalidField("httpsPort", f"must differ from httpPort, got {self.https_port} for both")
        return self

    @property
    def own_ports(self) -> tuple[str, str]:
        return f"{self.http_port}/tcp", f"{self.https_port}/tcp"

    def ports_of(self, proxy: str) -> tuple[str, ...]:
        """Return the host ports that a proxy needs on every edge node."""
        return self.own_ports if proxy == HTTP else (proxy,)

    def refusal(self, project: str, route: RouteEntry) -> str | None:
        """Return why the project may not have the route's host or port, or None."""
        if route.listen in self.own_ports:
            return f"the edge uses {route.listen} for host names"
        if self.allow is None and route.is_wildcard and route.certificate is None:
            return "a wildcard needs its own certificate, or an entry in the edge's `allow`"
        patterns = ("*",) if self.allow is None else self.allow.get(project, ())
        is_below = any(each[0] == "*" and (route.host or "").endswith(each[1:]) for each in patterns)
        if is_below or route.entrance in patterns:
            return None
        return f"the edge allows project {project} " + (f"only {', '.join(patterns)}" if patterns else "no routes")


class EdgeStatus(Status):
    """The observed state of the edge."""

    nodes: tuple[str, ...] = ()
    """The nodes on which the proxy for host names is running."""
    holders: tuple[str, ...] = ()
    """Those of them that hold the edge's address."""
    thumbprint: str = ""
    """The thumbprint of the ACME account's key, with which the proxies answer challenges."""


class Edge(ManagedResource[EdgeSpec, EdgeStatus]):
    """An edge resource."""
