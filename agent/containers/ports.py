"""Finds the addresses at which the agent can connect to a port inside a container."""

from __future__ import annotations

from ipaddress import IPv4Network

from rmctl.agent.containers.addresses import read_routes
from rmctl.agent.containers.engine import Engine
from rmctl.agent.start_request import LOOPBACK

WILDCARDS = {"": LOOPBACK, "0.0.0.0": LOOPBACK, "::": "::1"}  # noqa: S104 - nothing is bound here


def find_port_addresses(engine: Engine, container: str, port: int, node_address: str) -> tuple[tuple[str, int], ...]:
    """Return the (host, port) pairs to try in order, or none if there is no route. Raises EngineError and OSError.

    A rootless engine's networks are not routed, so only published ports are reachable. Connecting to such a container's
    address would reach another machine, or a container of another engine that uses the same subnet.
    """
    mode, settings = engine.network_of_container(container)
    if mode == "host":
        return tuple((host, port) for host in dict.fromkeys((LOOPBACK, node_address)))
    routes = {route.subnet for route in read_routes()}
    for network in (settings.get("Networks") or {}).values():
        address = network.get("IPAddress")
        is_routed = address and IPv4Network((address, network["IPPrefixLen"]), strict=False) in routes
        if is_routed and not engine.is_rootless_docker():
            return ((address, port),)
    published = (settings.get("Ports") or {}).get(f"{port}/tcp") or ()
    return tuple(
        (WILDCARDS.get(binding["HostIp"], binding["HostIp"]), int(binding["HostPort"])) for binding in published
    )
