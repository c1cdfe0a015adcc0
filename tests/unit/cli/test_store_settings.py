"""PostgreSQL store settings, and an agent's list of server addresses."""

from __future__ import annotations

import pytest

from rmctl.agent.errors import InvalidSettings
from rmctl.agent.server.addresses import targets
from rmctl.cli.server.settings import read
from rmctl.resources.validation import Invalid

EXPECTED = "settings.store: expected postgresql://USER@HOST/DATABASE, got "


@pytest.mark.parametrize(
    ("settings", "start"),
    [
        ({"store": "mysql://me:quince@db/fleet"}, EXPECTED + '"mysql…"'),
        ({"store": "password=quince"}, EXPECTED + '"password…"'),
        ({"peerAddress": "one"}, 'settings.peerAddress: "one" is not a valid address: expected HOST:PORT'),
        ({"publicNames": ["lb.example:443"]}, 'settings.publicNames[0]: "lb.example:443" is not a host name or an IP'),
        ({"publicNames": ["*.example"]}, 'settings.publicNames[0]: "*.example" is not a host name or an IP'),
        ({"storeConnections": 3}, "settings.storeConnections: "),
        ({"storeTimeoutSeconds": 0}, "settings.storeTimeoutSeconds: "),
    ],
)
def test_an_invalid_setting_is_reported_without_leaking_the_password(settings: dict, start: str) -> None:
    with pytest.raises(Invalid) as invalid:
        read({"data": "data", **settings}, environment={})
    (error,) = map(str, invalid.value.errors)
    assert (error[: len(start)], "quince" in error) == (start, False)


@pytest.mark.parametrize(
    ("addresses", "names"),
    [
        ("one:1, tls://two:2", ["one:1", "two:2"]),
        ("unix:/a,unix:/b,three:3", ["unix:/a", "unix:/b", "three:3"]),
        ("unix:/a,b/agents.sock", ["unix:/a%2Cb/agents.sock"]),
    ],
)
def test_commas_separate_servers_but_not_the_parts_of_a_path(addresses: str, names: list[str]) -> None:
    assert [target.name for target in targets(addresses)] == names


def test_an_invalid_address_in_a_list_is_reported() -> None:
    with pytest.raises(InvalidSettings, match='expected unix:/path or HOST:PORT, got "two"'):
        targets("one:1,two")
