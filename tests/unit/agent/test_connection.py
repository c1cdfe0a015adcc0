"""Parsing of the agent's server address and join token."""

from __future__ import annotations

import pytest

from rmctl.agent.errors import InvalidSettings
from rmctl.agent.server.addresses import ServerTarget, target
from rmctl.agent.server.identity import Token, load_credential, parse_token

DIGEST = "0f" * 32


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("unix:/run/agents.sock", ServerTarget("unix:/run/agents.sock")),
        ("unix:///run/agents.sock", ServerTarget("unix:/run/agents.sock")),
        ("127.0.0.1:7071", ServerTarget("127.0.0.1:7071")),
        ("[::1]:7071", ServerTarget("[::1]:7071")),
        ("localhost:7071", ServerTarget("localhost:7071")),
        ("10.0.0.1:7071", ServerTarget("10.0.0.1:7071", "10.0.0.1", 7071)),
        ("[fd00::1]:7071", ServerTarget("[fd00::1]:7071", "fd00::1", 7071)),
        ("127.0.0.1.example.org:1", ServerTarget("127.0.0.1.example.org:1", "127.0.0.1.example.org", 1)),
        ("tls://127.0.0.1:7071", ServerTarget("127.0.0.1:7071", "127.0.0.1", 7071)),
    ],
)
def test_remote_and_tls_scheme_addresses_are_dialed_over_tls(address: str, expected: ServerTarget):
    """A target has a host only if it uses TLS."""
    assert target(address) == expected


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("unix:/" + "x" * 119, "socket path is 120 bytes; the limit is 107"),
        ("host:99999", "expected unix:/path or HOST:PORT"),
        (":", "expected unix:/path or HOST:PORT"),
        ("http://x", "expected unix:/path or HOST:PORT"),
    ],
)
def test_invalid_addresses_are_rejected(address: str, message: str):
    with pytest.raises(InvalidSettings, match=message):
        target(address)


def test_a_token_may_include_a_ca_digest():
    assert (parse_token("a" * 43), parse_token(f"{'a' * 43}.{DIGEST}\n")) == (
        Token("a" * 43, ""),
        Token("a" * 43, DIGEST),
    )


@pytest.mark.parametrize("text", ["", "short", "with space" * 3, f"{'a' * 43}.abc", f"{'a' * 43}.{DIGEST}.x"])
def test_a_malformed_token_is_rejected_without_being_echoed(text: str):
    with pytest.raises(InvalidSettings) as raised:
        parse_token(text)
    assert str(raised.value) == "the join token is malformed: create one with `rmctl node token NODE`"


def test_the_credential_is_generated_once_and_readable_only_by_its_owner(tmp_path):
    path = tmp_path / "credential"
    credential = load_credential(path)
    assert (load_credential(path), len(credential) >= 43, path.stat().st_mode & 0o777) == (credential, True, 0o600)
