"""The agent adopts a server's address only once that server has responded there."""

from __future__ import annotations

import asyncio
from itertools import cycle
from pathlib import Path

import pytest

from rmctl.agent.server.addresses import ServerAddresses

ONE, TWO, BALANCER = "one.example:7444", "two.example:7444", "fleet.example:7444"
ANNOUNCED = {f"tls://{ONE}": "1", f"tls://{TWO}": "2"}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "servers.json"


def learn(addresses: ServerAddresses, network: dict[str, str], announced: dict[str, str] = ANNOUNCED) -> int:
    """`network` maps an address to the IDs of the servers that take turns responding there."""
    responders = {name: cycle(ids) for name, ids in network.items()}

    async def identify(target):
        return next(responders[target.name]) if target.name in responders else None

    return asyncio.run(addresses.learn(announced, identify))


def names(addresses: ServerAddresses) -> list[str]:
    return [target.name for target in addresses.all]


def test_addresses_outlast_a_restart_but_not_a_change_of_the_setting(path: Path) -> None:
    assert learn(ServerAddresses(ONE, path), {ONE: "1", TWO: "2"}) == 2
    assert names(ServerAddresses(ONE, path)) == [ONE, TWO]
    assert names(ServerAddresses(BALANCER, path)) == [BALANCER]


@pytest.mark.parametrize(("behind", "reachable"), [("12", 2), ("1", 1)])
def test_an_agent_behind_a_load_balancer_or_tunnel_keeps_to_it(path: Path, behind: str, reachable: int) -> None:
    addresses = ServerAddresses(BALANCER, path)
    assert (learn(addresses, {BALANCER: behind, TWO: "x"}), names(addresses)) == (reachable, [BALANCER])


def test_an_absent_server_is_tried_last_until_it_is_removed(path: Path) -> None:
    addresses = ServerAddresses(ONE, path)
    learn(addresses, {ONE: "1", TWO: "2"})
    addresses.settle()
    assert [(addresses.advance(), addresses.current.name) for _ in range(2)] == [(False, TWO), (True, ONE)]
    learn(addresses, {ONE: "1"}, ANNOUNCED | {f"tls://{TWO}": ""})
    addresses.settle()
    assert [(addresses.advance(), addresses.current.name) for _ in range(2)] == [(True, ONE), (False, TWO)]
    learn(addresses, {ONE: "1"}, {f"tls://{ONE}": "1"})
    assert names(ServerAddresses(ONE, path)) == [ONE]


@pytest.mark.parametrize("address", ["127.0.0.1:7444", "unix:/run/agents.sock", "nonsense"])
def test_an_agent_that_uses_tls_adopts_no_plaintext_address(path: Path, address: str) -> None:
    addresses = ServerAddresses(ONE, path)
    assert (learn(addresses, {ONE: "1", address: "2"}, {ONE: "1", address: "2"}), names(addresses)) == (1, [ONE])
