"""Parsing of VRRP advertisements. `tests/e2e/traffic/test_traffic_scenarios.py` listens to a real keepalived."""

from __future__ import annotations

import pytest

from rmctl.cli.vrrp import Advertisement, parse_advertisement

IP_HEADER = "45c00028 00010000 ff700000 c0000202 e0000012"
WITH_OPTION = "46c00028 00010000 ff700000 c0000202 e0000012 94040000"
HEARD = Advertisement(10, ("192.0.2.254", "192.0.2.253"), "192.0.2.2")


@pytest.mark.parametrize(
    ("packet", "expected"),
    [
        (f"{IP_HEADER} 310a6402 00640000 c00002fe c00002fd", HEARD),
        (f"{IP_HEADER} 210a6402 01010000 c00002fe c00002fd 73656372 65740000", HEARD),
        (f"{WITH_OPTION} 310a6402 00640000 c00002fe c00002fd", HEARD),
        (f"{IP_HEADER} 310a6402 00640000 c00002fe", None),
        (f"{IP_HEADER} 320a6401 00640000 c00002fe", None),
        (IP_HEADER, None),
    ],
    ids=["version 3", "version 2 with a password", "an IP option", "truncated", "another type", "empty"],
)
def test_only_complete_advertisements_are_parsed(packet, expected):
    assert parse_advertisement(bytes.fromhex(packet)) == expected
