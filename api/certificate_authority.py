"""The server's own certificate authority, which signs the certificates of the server and of its users."""

from __future__ import annotations

import datetime as dt
import hashlib
import ipaddress
import os
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

SERVER_NAME = "server.rmctl"
"""In every server certificate, so that agents recognise the server at any address."""
AUTHORITY_DAYS = 3650
SERVER_DAYS = 365
RENEW_DAYS = 30
BACKDATED = dt.timedelta(hours=1)
"""For machines whose clocks are a little behind."""


class Signed(NamedTuple):
    """A key and its certificate, as PEM; `der` is the certificate alone."""

    key: bytes
    certificate: bytes
    der: bytes


class Authority:
    """The CA of one server, kept in a folder of its own.

    The server opens it at the start, serves HTTP and gRPC with its certificate, and calls `renew` now and then; a new
    certificate is used without a restart. `certify` signs client certificates. Agents trust the CA by its `digest`.
    """

    def __init__(
        self, folder: Path, names: Sequence[str], *, renew_days: float = RENEW_DAYS, share: Callable[[str], str] = str
    ) -> None:
        """`share` is offered the CA of this folder, and returns the one that all servers of the store use."""
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._folder = folder
        self._renew_days = renew_days
        self._names = tuple(dict.fromkeys((SERVER_NAME, *names)))
        own = folder / "authority.pem"
        known = own.read_bytes() if own.exists() else b""
        text = share((known or b"".join(_make_authority())).decode()).encode()
        if text != known:
            if known:
                own.replace(own.with_suffix(".replaced"))
            _write_private(own, text)
        self._key = serialization.load_pem_private_key(text, None)
        self._certificate = x509.load_pem_x509_certificate(text)
        self.pem = self._certificate.public_bytes(serialization.Encoding.PEM)
        self.digest = hashlib.sha256(self._certificate.public_bytes(serialization.Encoding.DER)).hexdigest()
        _write_private(folder / "ca.pem", self.pem)
        self._contexts: list[ssl.SSLContext] = []
        self.renew()

    def renew(self) -> bool:
        """Make a new server certificate if the current one expires soon or lacks a name. Returns whether it did."""
        path = self._folder / "server.pem"
        made = not self._is_current(path)
        if made:
            signed = self._sign(SERVER_NAME, _general_names(self._names), ExtendedKeyUsageOID.SERVER_AUTH, SERVER_DAYS)
            _write_private(path, signed.key + signed.certificate + self.pem)
        for context in self._contexts if made else ():
            context.load_cert_chain(path)
        return made

    def context(self) -> ssl.SSLContext:
        """For HTTP; client certificates of this CA are accepted but not required."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.load_cert_chain(self._folder / "server.pem")
        context.load_verify_locations(self._folder / "ca.pem")
        context.verify_mode = ssl.CERT_OPTIONAL
        self._contexts.append(context)
        return context

    def grpc_credentials(self) -> grpc.ServerCredentials:
        """For agents, which authenticate with a credential, not a certificate."""
        return grpc.dynamic_ssl_server_credentials(self._configuration(), self._configuration)

    def certify(self, name: str, role: str, seconds: float) -> Signed:
        """Sign a client certificate. The rights of its holder are looked up for each request, not read from it."""
        uri = x509.UniformResourceIdentifier(f"spiffe://rmctl/user/{name}/{role}")
        return self._sign(name, [uri], ExtendedKeyUsageOID.CLIENT_AUTH, seconds / 86400)

    def _configuration(self) -> grpc.ServerCertificateConfiguration:
        text = (self._folder / "server.pem").read_bytes()
        key, _, chain = text.partition(b"-----BEGIN CERTIFICATE-----")
        return grpc.ssl_server_certificate_configuration([(key, b"-----BEGIN CERTIFICATE-----" + chain)])

    def _is_current(self, path: Path) -> bool:
        """Whether the certificate at `path` is of this CA, covers the names, and does not expire soon."""
        try:
            certificate = x509.load_pem_x509_certificate(path.read_bytes())
            covered = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            certificate.verify_directly_issued_by(self._certificate)
        except (OSError, ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound):
            return False
        lasts = certificate.not_valid_after_utc - _now() > dt.timedelta(days=self._renew_days)
        return lasts and set(_general_names(self._names)) <= set(covered)

    def _sign(self, common: str, names: Sequence[x509.GeneralName], use: x509.ObjectIdentifier, days: float) -> Signed:
        key = ec.generate_private_key(ec.SECP256R1())
        assert isinstance(self._key, ec.EllipticCurvePrivateKey)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        certificate = (
            _builder(common, days, key)
            .issuer_name(self._certificate.subject)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage([use]), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(issuer, critical=False)
            .sign(self._key, hashes.SHA256())
        )
        return Signed(
            _key_pem(key),
            certificate.public_bytes(serialization.Encoding.PEM),
            certificate.public_bytes(serialization.Encoding.DER),
        )


def _write_private(path: Path, content: bytes) -> None:
    """Replace the file at once; only this user can read it."""
    beside = path.with_suffix(".new")
    beside.unlink(missing_ok=True)
    descriptor = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    beside.replace(path)


def _make_authority() -> tuple[bytes, bytes]:
    key = ec.generate_private_key(ec.SECP256R1())
    name = f"rmctl authority {os.urandom(4).hex()}"
    certificate = (
        _builder(name, AUTHORITY_DAYS, key)
        .issuer_name(_common_name(name))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return _key_pem(key), certificate.public_bytes(serialization.Encoding.PEM)


def _general_names(names: Sequence[str]) -> list[x509.GeneralName]:
    general: list[x509.GeneralName] = []
    for name in names:
        try:
            general.append(x509.IPAddress(ipaddress.ip_address(name)))
        except ValueError:
            general.append(x509.DNSName(name))
    return general


def _builder(common: str, days: float, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
    now = _now()
    return (
        x509.CertificateBuilder()
        .subject_name(_common_name(common))
        .serial_number(x509.random_serial_number())
        .public_key(key.public_key())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(now + dt.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _now() -> dt.datetime:
    return dt.datetime.now(dt.UTC)


def _common_name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common)])


def _usage(*, signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs,
        key_cert_sign=signs,
        crl_sign=signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
