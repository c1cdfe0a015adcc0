"""How agents and clients recognize the CA that they have pinned, even after it has been extended.

An extended CA has a new certificate for the same key. `cryptography` is slow to import, so it is loaded only when
needed.
"""

from __future__ import annotations

import socket
import ssl
import time
from contextlib import suppress
from typing import Any

SERVER_NAME = "server.rmctl"
"""A SAN in every server certificate, so that agents can verify the server at any address."""
CONNECT_TIMEOUT_SECONDS = 10.0
PIN_PREFIX = "sha256:"
DER = 2
"""The ssl module's value for DER encoding, which has no public constant in Python 3.11 and 3.12."""


def fetch_extension(pinned: ssl.SSLContext, host: str, port: int) -> str | None:
    """If the pinned CA is not valid today, return the server's certificate for that CA, in PEM. Raises OSError."""
    if any(map(_is_in_date, pinned.get_ca_certs())):
        return None
    for der in pinned.get_ca_certs(binary_form=True):
        for offered in map(ssl.DER_cert_to_PEM_cert, fetch_certificate_chain(host, port)):
            if is_same_authority(ssl.DER_cert_to_PEM_cert(der), offered):
                return offered
    return None


def is_same_authority(pinned_pem: str, other_pem: str) -> bool:
    """Return True if the other certificate is for the pinned CA's key, and was signed with that key."""
    if pinned_pem == other_pem:
        return True
    from cryptography import exceptions, x509  # noqa: PLC0415

    with suppress(ValueError, TypeError, exceptions.InvalidSignature, exceptions.UnsupportedAlgorithm):
        pinned = x509.load_pem_x509_certificate(pinned_pem.encode())
        other = x509.load_pem_x509_certificate(other_pem.encode())
        other.verify_directly_issued_by(pinned)
        return other.public_key() == pinned.public_key()
    return False


def pin_of(pem: bytes) -> str:
    """Return the digest of a certificate's public key, which an extension does not change. Raises ValueError."""
    import hashlib  # noqa: PLC0415

    from cryptography import x509  # noqa: PLC0415
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat  # noqa: PLC0415

    key = x509.load_pem_x509_certificate(pem).public_key()
    return PIN_PREFIX + hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()


def fetch_pinned(pin: str, host: str, port: int) -> bytes | None:
    """Return the server's CA certificate in PEM, if it is for the pinned key and signed with it. Raises OSError."""
    from cryptography import exceptions, x509  # noqa: PLC0415

    for der in fetch_certificate_chain(host, port):
        with suppress(ValueError, TypeError, exceptions.InvalidSignature, exceptions.UnsupportedAlgorithm):
            certificate = x509.load_der_x509_certificate(der)
            certificate.verify_directly_issued_by(certificate)
            if pin_of(pem := ssl.DER_cert_to_PEM_cert(der).encode()) == pin:
                return pem
    return None


def _is_in_date(certificate: dict[str, Any]) -> bool:
    start = ssl.cert_time_to_seconds(certificate["notBefore"])
    return start <= time.time() < ssl.cert_time_to_seconds(certificate["notAfter"])


def fetch_certificate_chain(host: str, port: int) -> list[bytes]:
    """Fetch a server's certificate chain in DER, without verifying it or sending any data. Raises OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection((host, port), CONNECT_TIMEOUT_SECONDS) as plain,
        context.wrap_socket(plain, server_hostname=SERVER_NAME) as tls,
    ):
        return _chain(tls)


def _chain(tls: Any) -> list[bytes]:
    """Return the peer's certificate chain in DER. `get_unverified_chain` is private before Python 3.13."""
    if hasattr(tls, "get_unverified_chain"):
        return list(tls.get_unverified_chain())
    return [certificate.public_bytes(DER) for certificate in tls._sslobj.get_unverified_chain()]  # noqa: SLF001
