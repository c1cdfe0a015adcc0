"""Masking a definition's secrets in every encoding that programs commonly print or send."""

from __future__ import annotations

import base64
import json
import socket
from collections.abc import Callable
from urllib.parse import quote, quote_plus, urlencode

import pytest

from rmctl.controllers.definitions.ipc.channel import MessageChannel
from rmctl.controllers.definitions.ipc.masking import MaskedChannel, SecretMask
from rmctl.resources.canonical_json import Document
from rmctl.resources.seals import map_strings
from rmctl.resources.secret_forms import mask
from rmctl.testing import SEALER

PLAIN = "correct-horse"
SECRET = """s3ntinel-T\u00f6k"en'/\\value+123"""


def received(message: Document, *secrets: str) -> Document | None:
    """Send a message as a runner would, and return what a reader would see of it."""
    mine, theirs = socket.socketpair()
    with mine, theirs:
        MessageChannel(theirs).send(message)
        return map_strings(MaskedChannel(mine, SecretMask(SEALER, secrets)).receive(), SEALER.hide)


@pytest.mark.req("T57", "S19")
@pytest.mark.parametrize(
    "shape",
    [str, repr, json.dumps, lambda text: json.dumps(text, ensure_ascii=False), quote,
     lambda text: quote(text, safe=""), quote_plus,
     lambda text: str(KeyError(text)), lambda text: str(text.encode().decode())],
    ids=["plain", "repr", "ascii", "json", "path", "query", "form", "error", "again"],
)  # fmt: skip
def test_secret_is_masked_in_every_encoding(shape: Callable[[str], str]) -> None:
    message = received({"failed": f"with {shape(SECRET)} in it", "status": {shape(SECRET): [shape(SECRET)]}}, SECRET)
    text = json.dumps(message, ensure_ascii=False)
    assert "***" in text
    assert [part for part in ("s3ntinel", "value", "123") if part in text] == []


@pytest.mark.req("T57")
@pytest.mark.parametrize(
    "secret", ["applied", "status", "reason", "Unknown", "Stalled", "Warning", "failed", "events", "conditions"]
)
def test_secret_equal_to_a_protocol_keyword_does_not_corrupt_the_message(secret: str) -> None:
    message = {
        "ask": {"effect": "answered", "key": "k", "state": "applied"},
        "status": {"text": f"it is {secret}"},
        "failed": f"{secret}!",
        "events": [{"severity": "Warning"}],
        "conditions": [{"type": "Stalled", "status": "Unknown"}],
    }
    expected = {**message, "status": {"text": "it is ***"}, "failed": "***!"}
    assert received(message, secret) == expected


@pytest.mark.req("T57", "S19")
@pytest.mark.parametrize(
    "spell",
    [
        str,
        repr,
        ascii,
        json.dumps,
        lambda text: json.dumps(text, ensure_ascii=False),
        lambda text: repr(text.encode()),
        lambda text: repr({text: 1}),
        quote,
        lambda text: quote(text, safe=""),
        quote_plus,
        lambda text: urlencode({"token": text}),
    ],
)
@pytest.mark.parametrize("secret", [SECRET, SECRET.replace('"', ""), SECRET.replace("'", ""), PLAIN])
def test_escaped_secret_is_masked_completely(secret: str, spell: Callable[[str], str]) -> None:
    masked = mask([secret])(spell(f"a {secret} z"))
    expected = spell("a * z").replace("%2A", "*").replace("*", "***")
    assert masked.replace('"', "'") == expected.replace('"', "'")  # repr may choose either quote character


@pytest.mark.req("T57", "S19")
@pytest.mark.parametrize("encode", [base64.b64encode, base64.urlsafe_b64encode])
@pytest.mark.parametrize("user", ["", "u", "us", "user:"])
@pytest.mark.parametrize("secret", [SECRET, PLAIN])
def test_secret_embedded_in_base64_is_masked(secret: str, user: str, encode: Callable[[bytes], bytes]) -> None:
    """Only the surrounding bytes remain, plus one character on each side that encodes some of their bits."""
    masked = mask([secret])(encode(f"{user}{secret} z".encode()).decode()).rstrip("=")
    before, after = masked.split("***")
    assert (len(before), len(after) in (3, 4)) == (-(-len(user) * 4 // 3), True)


def test_very_short_secrets_are_not_masked() -> None:
    assert mask(["ef", "token"])("an efficient token") == "an efficient token"
