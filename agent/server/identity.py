"""The node's credential and the server's CA certificate."""

from __future__ import annotations

import hashlib
import re
import secrets
import ssl
from pathlib import Path
from typing import NamedTuple

import grpc

from rmctl.agent.errors import InvalidSettings, JoinRejected
from rmctl.agent.shim.files import replace
from rmctl.api.pinned_authority import fetch_certificate_chain, fetch_extension

TOKEN = re.compile(r"([A-Za-z0-9_-]{16,128})(?:\.([0-9a-f]{64}))?", re.ASCII)


class Token(NamedTuple):
    """A join token: a secret, plus the digest of the server's CA if the server is remote."""

    secret: str
    ca_sha256: str


def parse_token(text: str) -> Token:
    """Parse a join token. Raises InvalidSettings, without including the token in the message."""
    match = TOKEN.fullmatch(text.strip())
    if match is None:
        raise InvalidSettings("the join token is malformed: create one with `rmctl node token NODE`")
    return Token(match[1], match[2] or "")


def load_credential(path: Path) -> str:
    """Read the credential from its file, generating a 256-bit one if there is none."""
    try:
        credential = path.read_text(encoding="ascii").strip()
    except FileNotFoundError:
        credential = ""
    if not credential:
        credential = secrets.token_urlsafe(32)
        replace(path, credential.encode() + b"\n")
    return credential


class TrustStore:
    """The server's CA certificate, which is stored once it has been verified against the join token's digest."""

    def __init__(self, path: Path, digest: str) -> None:
        self._path = path
        self._digest = digest
        self._cached_pem = b""
        """The cached certificate, which remains usable if the data directory is removed."""

    def credentials(self, host: str, port: int) -> grpc.ChannelCredentials:
        """Return gRPC channel credentials. A call may block while it fetches the CA from the server.

        Raises JoinRejected, InvalidSettings or OSError.
        """
        self._cached_pem = self._cached_pem or self._load_ca(host, port)
        pinned = ssl.create_default_context(cadata=self._cached_pem.decode())
        if extended := fetch_extension(pinned, host, port):
            self._cached_pem = extended.encode()  # the file stays, because the join token has its digest
        return grpc.ssl_channel_credentials(self._cached_pem)

    def _load_ca(self, host: str, port: int) -> bytes:
        try:
            stored = self._path.read_bytes()
        except FileNotFoundError:
            stored = b""
        if stored and self._digest in ("", _digest(ssl.PEM_cert_to_DER_cert(stored.decode()))):
            return stored
        if not self._digest:
            raise InvalidSettings(
                f"--server: {host} is a remote host: the first connection needs a join token that identifies its CA"
            )
        matching = next((der for der in fetch_certificate_chain(host, port) if _digest(der) == self._digest), None)
        if matching is None:
            raise JoinRejected(f"{host}:{port} is not the server that issued the join token: its CA does not match")
        pem = ssl.DER_cert_to_PEM_cert(matching).encode()
        replace(self._path, pem)
        return pem


def _digest(der: bytes) -> str:
    return hashlib.sha256(der).hexdigest()
