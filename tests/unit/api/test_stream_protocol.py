"""A stream's requests and rate limit."""

from __future__ import annotations

import json

import pytest

from rmctl.api.stream_calls import BURST_SECONDS, RateLimit
from rmctl.resources.streams import Connect, Exec, MalformedStream, StreamRequest, parse_request, request_document


@pytest.mark.parametrize("request_", [Exec(("sh", "\udcff"), tty=True, timeout_seconds=1.5), Connect(22)])
def test_a_request_survives_the_wire(request_: StreamRequest) -> None:
    assert parse_request(json.loads(json.dumps(request_document(request_)))) == request_


@pytest.mark.parametrize(
    ("document", "error"),
    [
        ([], "expected an object with exactly one of exec"),
        ({"exec": {}}, "exec.command: expected a program"),
        ({"exec": {"command": ["a\0"]}}, "exec.command: expected a program"),
        ({"exec": {"command": ["\ud800"]}}, "exec.command: expected a program"),
        ({"connect": {"port": True}}, "connect.port: expected an integer from 1 to 65535"),
        ({"connect": {"port": 22, "host": "a"}}, "unknown field 'host' in connect"),
    ],
)
def test_an_invalid_request_names_its_field(document: object, error: str) -> None:
    with pytest.raises(MalformedStream, match=error):
        parse_request(document)


def test_large_frames_share_the_rate_and_small_ones_never_wait() -> None:
    limit = RateLimit(10_000)
    waits = [limit.reserve(size, now=100) for size in (10_000, 4095, 20_000)]
    assert waits == pytest.approx([1 - BURST_SECONDS, 0, 3 - BURST_SECONDS])
    assert RateLimit(0).reserve(10**9, now=100) == 0
