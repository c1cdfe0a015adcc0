"""Reads the routers of a compose file that expects Traefik on an external network.

Source: https://doc.traefik.io/traefik/routing/providers/docker/
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from rmctl.cli.compose.nodes import entries_of, value_of
from rmctl.cli.compose.translation.setting import Rejected, Setting

Labels = dict[str, Setting]

ROUTER = re.compile(r"traefik\.(?:(?:http|tcp|udp)\.routers\.[^.]+|(?:[^.]+\.)?frontend)(?=\.)")
PORT = re.compile(r"traefik\.http\.services\.([^.]+)\.loadbalancer\.server\.port")
CONVERTED = re.compile(
    r"traefik\.(enable|(docker|swarm)\.network|(tcp|udp)\..*|(.*\.)?frontend\..*"
    r"|http\.routers\.[^.]+\.(rule|service|entrypoints|middlewares|tls(\..*)?)"
    r"|http\.services\.[^.]+\.loadbalancer\.server\.(port|scheme|url))"
)
"""The labels that are translated or rejected, or whose purpose the edge serves by itself."""
IMAGE = re.compile(r"(docker\.io/)?(library/)?traefik([:@].*)?")
NAME = r"""[`"]([^`"]*)[`"]"""
HOST = rf"[\s(]*Host\(\s*{NAME}\s*(?:,\s*{NAME}\s*)*\)[\s)]*"
HOST_RULE = re.compile(rf"{HOST}(?:(?:\|\||,){HOST})*", re.IGNORECASE)
PLAIN_HTTP = "the edge sends plain HTTP to the container; serve HTTP on the port, and remove the label"
NO_MIDDLEWARES = (
    "the edge has no middlewares, but it redirects HTTP to HTTPS by itself; "
    "move any other behavior, such as authentication, into the service, and remove the label"
)
UNSUPPORTED = {
    "middlewares": ("", NO_MIDDLEWARES),
    "tls.options": ("default", "the edge has no TLS options, such as client certificates; remove the label"),
    "server.scheme": ("http", PLAIN_HTTP),
    "server.url": ("", PLAIN_HTTP),
}
"""The harmless value and the error for the keys of a router or a load balancer."""


class Router(NamedTuple):
    """Host names that lead to one container port. `port` is the label that names it, which may be unset."""

    rule: Setting
    hosts: list[str]
    port: Setting


def labels_of(service: Setting) -> Labels:
    """Return the labels by lower-case name, because Traefik ignores case. A Swarm stack has them under `deploy`."""
    parents = (service["deploy"]["labels"], service["labels"])
    return {name.lower(): parent[name] for parent in parents for name in entries_of(parent.node)}


def router_names(labels: Labels) -> list[str]:
    """Return the label prefix of each router, such as `traefik.http.routers.app`, unless the service is disabled."""
    if _value(labels, "traefik.enable").lower() in ("false", "f", "0"):
        return []
    return list(dict.fromkeys(match[0] for name in labels if (match := ROUTER.match(name))))


def proxy_networks(document: Setting) -> list[Setting]:
    """Return the external networks on which Traefik reaches a service. The document may be incomplete or invalid."""
    services, proxies = document["services"], dict[str, Setting]()
    for service in (services[name] for name in entries_of(services.node)):
        labels = labels_of(service)
        networks = [document["networks"][name] for name in entries_of(service["networks"].node)]
        chosen = _value(labels, "traefik.docker.network") or _value(labels, "traefik.swarm.network")
        named = [network for network in networks if chosen in (network.key, value_of(network["name"].node))]
        external = [network for network in named or networks if value_of(network["external"].node) is True]
        if len(external) == 1 and router_names(labels):
            proxies[external[0].key] = external[0]
    return list(proxies.values())


def read_router(service: Setting, labels: Labels, name: str) -> Router:
    """Raises Rejected unless the edge can do everything that the router does."""
    first = next(label for key, label in labels.items() if key.startswith(f"{name}."))
    if name.endswith(".frontend") and ".routers." not in name:
        raise Rejected(first, "Traefik 1 rules are not supported; replace the traefik labels with rmctl.host")
    if not name.startswith("traefik.http."):
        raise Rejected(first, "TCP and UDP routers are not supported; remove the router, and list its port in ports")
    if (rule := labels.get(f"{name}.rule")) is None:
        raise Rejected(first, f"the router has no rule; add the label {name}.rule=Host(`NAME`), or remove the router")
    if not HOST_RULE.fullmatch(rule.text):
        remedy = "give the service its own host name, or route the host to a proxy service in this file"
        raise Rejected(rule, f"only Host(`NAME`) rules are supported, got {rule.quoted}; {remedy}")
    balancer = f"traefik.http.services.{_backend_name(labels, name)}.loadbalancer"
    for label, problem in _unsupported(labels, name, balancer):
        raise Rejected(label, problem)
    port = f"{balancer}.server.port"
    return Router(rule, re.findall(NAME, rule.text), labels.get(port, service["labels"][port]))


def _backend_name(labels: Labels, router: str) -> str:
    """Return the name of the Traefik service that a router uses."""
    names = [match[1] for key in labels if (match := PORT.fullmatch(key))]
    if (chosen := labels.get(f"{router}.service")) is not None:
        if (name := chosen.text.lower().removesuffix("@docker").removesuffix("@swarm")) not in names:
            problem = "has no loadbalancer.server.port label on this service; add one, or remove the router"
            raise Rejected(chosen, f"{chosen.quoted} {problem}")
        return name
    if len(names) > 1:
        raise Rejected(labels[f"{router}.rule"], f"could use {' or '.join(names)}; add the label {router}.service")
    return names[0] if names else router.rpartition(".")[2]


def _unsupported(labels: Labels, router: str, balancer: str) -> Iterator[tuple[Setting, str]]:
    for key, label in labels.items():
        setting = key.removeprefix(f"{router}.").removeprefix(f"{balancer}.").partition("[")[0]
        if setting != key and setting in UNSUPPORTED and label.text not in ("", UNSUPPORTED[setting][0]):
            yield label, UNSUPPORTED[setting][1]


def _value(labels: Labels, name: str) -> str:
    return str(value_of(labels[name].node)) if name in labels else ""
