"""An SMTP server on loopback."""

from __future__ import annotations

import ipaddress
import queue
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from email import message_from_bytes, policy
from email.message import EmailMessage
from pathlib import Path
from typing import Any

from aiosmtpd.controller import Controller
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

TIMEOUT_SECONDS = 60.0
"""How long to wait for an email before failing the test."""


class Inbox:
    """Collects delivered emails. Rejects the recipient nobody@example.org."""

    def __init__(self) -> None:
        self.mails: queue.Queue[bytes] = queue.Queue()

    async def handle_RCPT(self, _server: Any, _session: Any, envelope: Any, address: str, _options: Any) -> str:  # noqa: N802
        if address.startswith("nobody@"):
            return "550 no such mailbox"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:  # noqa: N802
        self.mails.put(envelope.content)
        return "250 OK"

    def next(self) -> EmailMessage:
        return message_from_bytes(self.mails.get(timeout=TIMEOUT_SECONDS), policy=policy.default)


class _OnFreePort(Controller):
    def _trigger_server(self) -> None:
        assert self.server is not None
        self.port = self.server.sockets[0].getsockname()[1]
        super()._trigger_server()


@contextmanager
def a_mail_server(**options: Any) -> Iterator[tuple[int, Inbox]]:
    """Yield the server's port and inbox. `options` are passed to aiosmtpd."""
    inbox = Inbox()
    server = _OnFreePort(inbox, hostname="127.0.0.1", port=0, **options)
    server.start()
    try:
        yield server.port, inbox
    finally:
        server.stop()


def self_signed(directory: Path) -> Path:
    """Write a PEM file with a certificate for 127.0.0.1 and its private key."""
    key, name, now = (
        ec.generate_private_key(ec.SECP256R1()),
        x509.Name.from_rfc4514_string("CN=test"),
        datetime.now(UTC),
    )
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(days=1), now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    path = directory / "server.pem"
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(certificate.public_bytes(Encoding.PEM) + private)
    return path
