"""Reads the routers of a compose file that expects Traefik on an external network.

Source: https://doc.traefik.io/traefik/routing/providers/docker/
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rmctl.cli.compose.nodes import entries_of, value_of
from rmctl.cli.compose.translation import traefik_middlewares
from rmctl.cli.compose.translation.setting import Setting, SettingRejected
from rmctl.cli.compose.translation.traefik_middlewares import Middleware
from rmctl.cli.compose.translation.traefik_rules import Match, UnsupportedRule, parse_rule

Labels = dict[str, Setting]

ROUTER = re.compile(r"traefik\.(?:(?:http|tcp|udp)\.routers\.[^.]+|(?:[^.]+\.)?frontend)(?=\.)")
PORT = re.compile(r"traefik\.http\.services\.([^.]+)\.loadbalancer\.server\.port")
CONVERTED = re.compile(
    r"traefik\.(enable|(docker|swarm)\.network|(tcp|udp)\..*|(.*\.)?frontend\..*"
    r"|http\.routers\.[^.]+\.(rule|service|(entrypoints|middlewares)(\[\d+\])?|tls(\..*)?)"
    r"|http\.services\.[^.]+\.loadbalancer\.server\.(port|scheme|url))"
)
"""The labels that are translated or rejected, or whose purpose the edge serves by itself."""
FALSE = ("false", "f", "0")
IMAGE = re.compile(r"(docker\.io/)?(library/)?traefik([:@].*)?")
PLAIN_ENTRY_POINTS = frozenset({"web", "http"})
PUBLIC_ENTRY_POINT = re.compile(r"web([-_]?secured?)?|https?")
ROUTER_OPTION = re.compile(r"(entrypoints|middlewares|observability|priority|rule|rulesyntax|service|tls)\b")
ONE_ENTRY_POINT = (
    "the edge has only a public entry point; to accept that, remove the label, "
    "or else remove the router, and publish a port"
)
PLAIN_HTTP = "the edge sends plain HTTP to the container; serve HTTP on the port, and remove the label"
UNSUPPORTED = {
    "tls.options": ("default", "the edge has no TLS options, such as client certificates; remove the label"),
    "server.scheme": ("http", PLAIN_HTTP),
    "server.url": ("", PLAIN_HTTP),
}
"""The harmless value and the error for the keys of a router or a load balancer."""


class Router(NamedTuple):
    """Hosts and paths that lead to one container port. `port` is the label that names it, which may be unset."""

    rule: Setting
    matches: list[Match]
    port: Setting
    middlewares: Sequence[Middleware] = ()
    receives_only_http: bool = False


def labels_of(service: Setting) -> Labels:
    """Return the labels by lower-case name, because Traefik ignores case. A Swarm stack has them under `deploy`."""
    parents = (service["deploy"]["labels"], service["labels"])
    return {name.lower(): parent[name] for parent in parents for name in entries_of(parent.node)}


def router_names(labels: Labels) -> list[str]:
    """Return the label prefix of each router, such as `traefik.http.routers.app`, unless the service is disabled."""
    if _value(labels, "traefik.enable").lower() in FALSE:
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


def middlewares_of(document: Setting) -> dict[str, Middleware]:
    return traefik_middlewares.read_definitions(map(labels_of, document["services"].children))


def is_converted(label: str) -> bool:
    if match := traefik_middlewares.LABEL.fullmatch(label):
        return traefik_middlewares.is_supported(match[2])
    return CONVERTED.fullmatch(label) is not None


def reject_ignored_restrictions(labels: Labels) -> None:
    """Call for a service that gets a route while its routers are ignored. Raises SettingRejected."""
    for router in router_names(labels):
        for label in (*_list(labels, f"{router}.middlewares").values(), *_private_entry_points(labels, router)):
            problem = "does not protect the route of rmctl.host, because the file has no external network for Traefik"
            raise SettingRejected(label, f"{problem}; to accept that, remove the label")


def _private_entry_points(labels: Labels, router: str) -> Iterator[Setting]:
    """Yield the labels that name an entry point which may be meant to keep a router off the internet."""
    entry_points = _list(labels, f"{router}.entrypoints")
    return (label for name, label in entry_points.items() if not PUBLIC_ENTRY_POINT.fullmatch(name))


def read_router(service: Setting, labels: Labels, name: str, definitions: Mapping[str, Middleware]) -> Router | None:
    """Return None for a router that only redirects.

    Raises SettingRejected unless the edge can do all that the router does.
    """
    first = next(label for key, label in labels.items() if key.startswith(f"{name}."))
    if name.endswith(".frontend") and ".routers." not in name:
        raise SettingRejected(first, "Traefik 1 rules are not supported; replace the traefik labels with rmctl.host")
    if not name.startswith("traefik.http."):
        raise SettingRejected(
            first, "TCP and UDP routers are not supported; remove the router, and list its port in ports"
        )
    if (rule := labels.get(f"{name}.rule")) is None:
        raise SettingRejected(
            first, f"the router has no rule; add the label {name}.rule=Host(`NAME`), or remove the router"
        )
    definitions = {**definitions, **traefik_middlewares.read_definitions([labels])}  # its own service's win
    names, is_plain = _list(labels, f"{name}.middlewares"), _receives_only_http(labels, name)
    middlewares = [traefik_middlewares.get(definitions, _without_provider(each), user) for each, user in names.items()]
    if is_plain and any(traefik_middlewares.SCHEME in middleware for middleware in middlewares):
        return None
    try:
        matches = parse_rule(rule.text)
    except UnsupportedRule:
        supported = "only Host(`NAME`) rules are supported, with an optional PathPrefix(`/PATH`)"
        remedy = "give the service its own host name, or route the host to a proxy service in this file"
        raise SettingRejected(rule, f"{supported}, got {rule.quoted}; {remedy}") from None
    balancer = f"traefik.http.services.{_backend_name(labels, name)}.loadbalancer"
    for label, problem in _unsupported(labels, name, balancer):
        raise SettingRejected(label, problem)
    port = f"{balancer}.server.port"
    return Router(rule, matches, labels.get(port, service["labels"][port]), middlewares, is_plain)


def _receives_only_http(labels: Labels, router: str) -> bool:
    """An entry point can add TLS to a router, unless the file evidently sets it on each router that has it."""
    if _has_tls(labels, router):
        return False
    entry_points = _list(labels, f"{router}.entrypoints").keys()
    if entry_points and entry_points <= PLAIN_ENTRY_POINTS:
        return True
    return any(_has_tls(labels, other) for other in router_names(labels))


def _has_tls(labels: Labels, router: str) -> bool:
    is_enabled = _value(labels, f"{router}.tls").lower() not in ("", *FALSE)
    return is_enabled or any(key.startswith(f"{router}.tls.") for key in labels)


def _list(labels: Labels, name: str) -> dict[str, Setting]:
    """Return the lower-case items of a list, each with its label. A label has all of them, or one after an index."""
    lists = (label for key, label in labels.items() if key.partition("[")[0] == name)
    return {item: label for label in lists for item in label.text.lower().replace(",", " ").split()}


def _without_provider(name: str) -> str:
    return name.removesuffix("@docker").removesuffix("@swarm")


def _backend_name(labels: Labels, router: str) -> str:
    """Return the name of the Traefik service that a router uses."""
    names = [match[1] for key in labels if (match := PORT.fullmatch(key))]
    if (chosen := labels.get(f"{router}.service")) is not None:
        if (name := _without_provider(chosen.text.lower())) not in names:
            problem = "has no loadbalancer.server.port label on this service; add one, or remove the router"
            raise SettingRejected(chosen, f"{chosen.quoted} {problem}")
        return name
    if len(names) > 1:
        raise SettingRejected(
            labels[f"{router}.rule"], f"could use {' or '.join(names)}; add the label {router}.service"
        )
    return names[0] if names else router.rpartition(".")[2]


def _unsupported(labels: Labels, router: str, balancer: str) -> Iterator[tuple[Setting, str]]:
    for label in _private_entry_points(labels, router):
        yield label, f"{label.quoted} may be private, but {ONE_ENTRY_POINT}"
    for key, label in labels.items():
        if key.startswith(f"{router}.") and not ROUTER_OPTION.match(key.removeprefix(f"{router}.")):
            yield label, "unknown router option; correct or remove the label"  # Traefik would not serve the router
        setting = key.removeprefix(f"{router}.").removeprefix(f"{balancer}.").partition("[")[0]
        if setting != key and setting in UNSUPPORTED and label.text not in ("", UNSUPPORTED[setting][0]):
            yield label, UNSUPPORTED[setting][1]


def _value(labels: Labels, name: str) -> str:
    return str(value_of(labels[name].node)) if name in labels else ""
