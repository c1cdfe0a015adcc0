"""A container on a private network: its start request, its engine settings, its probes and `--network-range`."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any

import pytest

from rmctl.agent import start_request
from rmctl.agent.container_options import ContainerOptions
from rmctl.agent.containers import addresses
from rmctl.agent.containers.addresses import Endpoint, UsedSubnet
from rmctl.agent.containers.engine import Engine, Network
from rmctl.agent.containers.podman import translate_settings
from rmctl.agent.errors import InvalidSpec
from rmctl.agent.jobs.containers import settings_of
from rmctl.agent.jobs.probes import NO_ROUTE, ProbeTarget, run_probe
from rmctl.agent.start_request import Container, PrivateNetwork, ProbeRequest
from rmctl.api.proto import agent_pb2 as wire
from rmctl.cli.agent_options import parse_network_range
from rmctl.cli.errors import UsageError
from tests.support.fake_engine import FakeDocker, served
from tests.unit.agent.orders import an_order

DB, WEB = IPv4Address("10.213.4.2"), IPv4Address("10.213.4.3")
ENDPOINT = Endpoint("net", WEB, ("web", "www"), (("db", DB), ("sql", DB), ("localhost", DB), ("web", WEB)))


def a_start(replica: str = "shop.primary", names: tuple[str, ...] = ("db", "My_db", "db"), **fields: Any) -> wire.Start:
    network = wire.PrivateNetwork(replica=replica, members=[wire.NetworkMember(job="shop.primary.db", names=names)])
    fields = {"job": "shop.primary.web", "instance_id": "u1-1-1", "image": "nginx"} | fields
    return wire.Start(private_network=network, **fields)


def test_the_started_job_is_always_a_member_and_the_network_survives_an_agent_restart() -> None:
    request = start_request.from_wire(a_start())
    members = {"shop.primary.db": ("db", "My_db"), "shop.primary.web": ("web",)}
    assert request.private_network == PrivateNetwork("shop.primary", members)
    assert start_request.from_document(json.loads(json.dumps(request.to_document()))) == request
    assert "private_network" not in an_order().to_document()


@pytest.mark.parametrize(
    ("start", "message"),
    [
        (a_start(replica="../x"), 'expected the replica "shop.primary", got "../x"'),
        (a_start(names=("db\n10.0.0.1 bank",)), "host name"),
        (a_start(image="", command=["true"]), "only a container without container.network"),
        (a_start(container=wire.Container(network="host")), "only a container without container.network"),
    ],
)
def test_an_invalid_network_is_rejected(start: wire.Start, message: str) -> None:
    with pytest.raises(InvalidSpec, match=f"^network: .*{re.escape(message)}"):
        start_request.from_wire(start)


def test_a_container_gets_its_addresses_and_aliases_and_its_own_host_entries_take_precedence() -> None:
    options = ContainerOptions(extra_hosts={"sql": "192.0.2.9", "node": "host-gateway"})
    request = an_order(image="nginx", container=Container(options=options))
    settings = settings_of(request, {}, [], "127.0.0.1", endpoint=ENDPOINT)
    hosts = ["sql:192.0.2.9", "node:10.213.4.1", "db:10.213.4.2", "web:10.213.4.3"]
    assert (settings["HostConfig"]["NetworkMode"], settings["HostConfig"]["ExtraHosts"]) == ("net", hosts)
    assert settings["NetworkingConfig"]["EndpointsConfig"] == {
        "net": {"IPAMConfig": {"IPv4Address": str(WEB)}, "MacAddress": "02:42:0a:d5:04:03", "Aliases": ["web", "www"]}
    }

    settings["HostConfig"]["DeviceRequests"] = []
    spec = translate_settings("c", settings)
    assert (spec["netns"], spec["hostadd"], spec["networks"]) == (
        {"nsmode": "bridge"},
        hosts,
        {"net": {"static_ips": [str(WEB)], "static_mac": "02:42:0a:d5:04:03", "aliases": ["web", "www"]}},
    )


def test_dockers_networks_are_listed_with_their_subnets(tmp_path: Path) -> None:
    class Docker(FakeDocker):
        def respond(self, call: str, path: str, body: bytes = b"") -> tuple[int, Any]:
            if path != "/networks":
                return super().respond(call, path, body)
            return 200, [
                {"Name": "none", "IPAM": {"Driver": "default", "Config": None}},
                {"Name": "bridge", "IPAM": {"Config": [{"Subnet": "172.17.0.0/16"}, {"Subnet": "fd00::/64"}]}},
            ]

    with served(Docker(), tmp_path / "docker.sock"), Engine(tmp_path / "docker.sock") as engine:
        assert engine.list_networks() == (Network("none", ()), Network("bridge", ("172.17.0.0/16", "fd00::/64")))
        assert engine.find_network("missing") is None


@pytest.fixture
def container_port() -> Iterator[int]:
    """A port that accepts connections only at 127.0.4.3, which stands in for a container's address."""
    with socket.create_server(("127.0.4.3", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("published", "route", "result"),
    [(False, "127.0.4.0/24", None), (True, "127.0.4.0/24", "connection refused"), (False, "127.0.0.0/8", NO_ROUTE)],
)
async def test_only_an_unpublished_port_is_probed_at_the_containers_address(
    container_port: int, monkeypatch: pytest.MonkeyPatch, published: bool, route: str, result: object
) -> None:
    monkeypatch.setattr(addresses, "read_routes", lambda: [UsedSubnet(IPv4Network(route), "")])
    ports = (f"{container_port}/tcp",) if published else ()
    target = ProbeTarget(Path(), {}, "127.0.0.1", 0, private_address=IPv4Address("127.0.4.3"), host_ports=ports)
    expected = f"tcp {container_port}: {result}" if isinstance(result, str) else result
    assert await run_probe(ProbeRequest(tcp=container_port), target) == expected


@pytest.mark.parametrize("text", ["", "10.213.0.1/16", "10.213.0.0/25", "10.0.0.0/7", "127.0.0.0/16", "fd00::/16"])
def test_an_unusable_network_range_is_rejected(text: str) -> None:
    expected = f'--network-range "{text}": expected an IPv4 unicast network from /8 to /24, such as 10.213.0.0/16'
    with pytest.raises(UsageError, match=re.escape(expected)):
        parse_network_range(text)
