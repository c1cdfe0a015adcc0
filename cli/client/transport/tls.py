"""The client's trust in a server, and the explanations for a failed TLS handshake."""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from pathlib import Path

from rmctl.api.pinned_authority import fetch_extension
from rmctl.cli import messages
from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.contexts import CREDENTIAL_ENV_VARS

NAME_MISMATCH = (62, 64)
"""OpenSSL verification codes for a host name mismatch and an IP address mismatch."""
OUT_OF_DATE = (9, 10)
"""OpenSSL verification codes for a certificate that is not yet valid, and one that has expired."""
NAME_HINT = "add {host} to the `publicNames` setting on every server, or use a name that the certificate covers"
DATE_HINT = "check the clocks here and on the server; if they are right, extend the CA: see docs/systemd.md#expiry"


def trusting(authority: str | None, address: ServerAddress) -> ssl.SSLContext:
    """Return a context that trusts the CA in this file, or else the system's CAs. Raises OSError."""
    context = ssl.create_default_context(cafile=authority)
    with suppress(OSError):  # the connection itself reports an unreachable server
        if authority and (extended := fetch_extension(context, address.host.strip("[]"), address.port)):
            return ssl.create_default_context(cadata=extended)
    return context


def verification_hint(error: ssl.SSLCertVerificationError, address: ServerAddress, context: str | None) -> str:
    """`context` names the context that the address comes from, if any."""
    if error.verify_code in NAME_MISMATCH:
        return NAME_HINT.format(host=address.host.strip("[]"))
    if error.verify_code in OUT_OF_DATE:
        return DATE_HINT
    if not context or os.environ.get(CREDENTIAL_ENV_VARS["authority"]):  # the variable overrides the context
        return messages.AUTHORITY_HINT
    from rmctl.resources.commands import quoted

    return messages.CONTEXT_AUTHORITY_HINT.format(name=context, add=quoted("config add", context))


def find_date_problem(path: str, now: float) -> str | None:
    """Check a client certificate's dates. A server that rejects it closes the connection without giving a reason."""
    from cryptography import x509

    with suppress(OSError, ValueError):
        certificate = x509.load_pem_x509_certificate(Path(path).read_bytes())
        if certificate.not_valid_after_utc.timestamp() < now:
            return f"the client certificate {path} expired on {certificate.not_valid_after_utc.date()}"
        if certificate.not_valid_before_utc.timestamp() > now:
            return f"the client certificate {path} is not valid before {certificate.not_valid_before_utc.date()}"
    return None
