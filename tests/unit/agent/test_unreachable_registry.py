"""A registry that stays unreachable is reported like one that denies access."""

from __future__ import annotations

import pytest

from rmctl.agent.containers.pulls import is_unreachable


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (
            'pinging container registry r:1: Get "https://r:1/v2/": dial tcp 192.0.2.1:1: connect: connection refused',
            True,
        ),
        ('Get "https://r/v2/": dial tcp: lookup r on 127.0.0.53:53: no such host', True),
        ('Get "https://r/v2/": net/http: request canceled while waiting for connection', True),
        ('Get "https://r/v2/": context deadline exceeded', True),
        ('Get "https://r/v2/": net/http: TLS handshake timeout', True),
        ('Get "https://r/v2/": x509: certificate signed by unknown authority', True),
        ('Get "https://r/v2/": http: server gave HTTP response to HTTPS client', True),
        ("received unexpected HTTP status: 503 Service Unavailable", True),
        ("toomanyrequests: too many requests", False),
        ("reading blob sha256:503: unexpected EOF", False),
    ],
)
def test_errors_of_an_unreachable_registry(error: str, *, expected: bool) -> None:
    assert is_unreachable(error) == expected
