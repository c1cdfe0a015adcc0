"""The built-in certificate authority, which issues server and client certificates."""

from __future__ import annotations

import datetime as dt
import hashlib
import ipaddress
import os
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rmctl.api.pinned_authority import SERVER_NAME, pin_of

SERVER_DAYS = 365
RENEW_DAYS = 30
VALID_FROM = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
"""Fixed, so that a certificate that was issued while the clock was ahead still works once it is corrected."""
NO_END = dt.datetime(9999, 12, 31, 23, 59, 59, tzinfo=dt.UTC)
"""RFC 5280 reserves this date for certificates that do not expire."""
SHARED_NAME = "authority"


class SharedSecrets(Protocol):
    """The secrets that all servers of one database have in common."""

    def share(self, name: str, candidate: str) -> str: ...
    def replace_shared(self, name: str, value: str) -> None: ...


class IssuedCertificate(NamedTuple):
    """A PEM-encoded private key and certificate. `der` is the DER encoding of the certificate."""

    key: bytes
    certificate: bytes
    der: bytes


class Authority:
    """The server's CA, stored in a dedicated directory.

    The server loads it at startup, uses its server certificate for HTTP and gRPC, and calls `renew` periodically. A
    renewed certificate takes effect without a restart. Agents pin the CA by its `digest`.
    """

    def __init__(
        self,
        directory: Path,
        names: Sequence[str],
        *,
        renew_days: float = RENEW_DAYS,
        shared: SharedSecrets | None = None,
    ) -> None:
        """Load or create the CA. One that other servers have `shared` takes precedence over the local one."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directory = directory
        self._shared = shared
        self._renew_days = renew_days
        self._names = tuple(dict.fromkeys((SERVER_NAME, *names)))
        ca_path = directory / "authority.pem"
        local_pem = ca_path.read_bytes() if ca_path.exists() else b""
        candidate = local_pem or _generate_ca()
        shared_pem = shared.share(SHARED_NAME, candidate.decode()).encode() if shared else candidate
        if shared_pem != local_pem:
            if local_pem:
                ca_path.replace(ca_path.with_suffix(".replaced"))
            _write_private(ca_path, shared_pem)
        key = serialization.load_pem_private_key(shared_pem, None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        self._key = key
        self._certificate = x509.load_pem_x509_certificate(shared_pem)
        self.pem = self._certificate.public_bytes(serialization.Encoding.PEM)
        self.digest = _digest_of(self._certificate)
        self.pin = pin_of(self.pem)
        _write_private(directory / "ca.pem", self.pem)
        self._contexts: list[ssl.SSLContext] = []
        self._loaded_pem = b""
        self.renew()

    @property
    def expires_at(self) -> float | None:
        """The Unix time at which the CA expires. Only releases up to 0.5.0 gave it an end date."""
        end = self._certificate.not_valid_after_utc
        return None if end == NO_END else end.timestamp()

    @property
    def server_expires_at(self) -> float:
        return x509.load_pem_x509_certificate(self._loaded_pem).not_valid_after_utc.timestamp()

    def extend(self) -> None:
        """Remove the CA's end date, as of each server's next start. Whatever it has signed stays valid."""
        extended = _self_signed(self._certificate.subject, self._key)
        if self._shared:
            self._shared.replace_shared(SHARED_NAME, extended.decode())
        _write_private(self._directory / "authority.pem", extended)

    def read_stored_digest(self) -> str:
        """Return the `digest` that a server would have if it started now, which differs after an extension."""
        pem = (self._directory / "authority.pem").read_text()
        stored = self._shared.share(SHARED_NAME, pem) if self._shared else pem
        return _digest_of(x509.load_pem_x509_certificate(stored.encode()))

    def renew(self) -> bool:
        """Reissue the server certificate unless it is current. Return True if it was reissued."""
        path = self._directory / "server.pem"
        renewed = not self._is_current(path)
        if renewed:
            signed = self._sign(SERVER_NAME, _general_names(self._names), ExtendedKeyUsageOID.SERVER_AUTH, SERVER_DAYS)
            _write_private(path, signed.key + signed.certificate + self.pem)
        if (pem := path.read_bytes()) != self._loaded_pem:
            for context in self._contexts:
                context.load_cert_chain(path)
            self._loaded_pem = pem
        return renewed

    def context(self) -> ssl.SSLContext:
        """Return a TLS context for HTTP. Client certificates issued by this CA are accepted but not required."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.load_cert_chain(self._directory / "server.pem")
        context.load_verify_locations(self._directory / "ca.pem")
        context.verify_mode = ssl.CERT_OPTIONAL
        self._contexts.append(context)
        return context

    def grpc_credentials(self) -> grpc.ServerCredentials:
        """Return TLS credentials for one gRPC listener. Agents authenticate with a token, not a client certificate.

        gRPC asks for a certificate on every connection. Only a changed one is returned, because loading it frees memory
        that concurrent handshakes may be using (grpc/grpc#36693).
        """
        path = self._directory / "server.pem"
        loaded = path.read_bytes()

        def fetch_if_changed() -> grpc.ServerCertificateConfiguration | None:
            nonlocal loaded
            previous, loaded = loaded, path.read_bytes()
            return None if loaded == previous else _grpc_configuration(loaded)

        return grpc.dynamic_ssl_server_credentials(_grpc_configuration(loaded), fetch_if_changed)  # type: ignore[arg-type]  # the stubs omit None

    def certify(self, name: str, role: str, seconds: float) -> IssuedCertificate:
        """Issue a client certificate. Permissions are looked up on each request, not read from the certificate."""
        uri = x509.UniformResourceIdentifier(f"spiffe://rmctl/user/{name}/{role}")
        return self._sign(name, [uri], ExtendedKeyUsageOID.CLIENT_AUTH, seconds / 86400)

    def _is_current(self, path: Path) -> bool:
        """Return True if the certificate comes with this CA, covers all names, and is valid beyond `renew_days`."""
        try:
            certificate, *issuers = x509.load_pem_x509_certificates(path.read_bytes())
            covered = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            certificate.verify_directly_issued_by(self._certificate)
        except (OSError, ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound):
            return False
        renew_at = certificate.not_valid_after_utc - dt.timedelta(days=self._renew_days)
        is_fresh = certificate.not_valid_before_utc <= _now() < renew_at
        return is_fresh and self._certificate in issuers and set(_general_names(self._names)) <= set(covered)

    def _sign(
        self, common_name: str, names: Sequence[x509.GeneralName], usage: x509.ObjectIdentifier, days: float
    ) -> IssuedCertificate:
        key = ec.generate_private_key(ec.SECP256R1())
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        certificate = (
            _builder(_common_name(common_name), _now() + dt.timedelta(days=days), key)
            .issuer_name(self._certificate.subject)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(issuer, critical=False)
            .sign(self._key, hashes.SHA256())
        )
        return IssuedCertificate(
            _key_pem(key),
            certificate.public_bytes(serialization.Encoding.PEM),
            certificate.public_bytes(serialization.Encoding.DER),
        )


def _digest_of(certificate: x509.Certificate) -> str:
    return hashlib.sha256(certificate.public_bytes(serialization.Encoding.DER)).hexdigest()


def _grpc_configuration(pem: bytes) -> grpc.ServerCertificateConfiguration:
    key, marker, chain = pem.partition(b"-----BEGIN CERTIFICATE-----")
    return grpc.ssl_server_certificate_configuration([(key, marker + chain)])


def _write_private(path: Path, content: bytes) -> None:
    """Atomically replace the file, making it readable only by the current user."""
    temp_path = path.with_suffix(".new")
    temp_path.unlink(missing_ok=True)
    descriptor = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    temp_path.replace(path)


def _generate_ca() -> bytes:
    return _self_signed(_common_name(f"rmctl authority {os.urandom(4).hex()}"), ec.generate_private_key(ec.SECP256R1()))


def _self_signed(name: x509.Name, key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a CA's key and certificate, in PEM."""
    certificate = (
        _builder(name, NO_END, key)
        .issuer_name(name)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return _key_pem(key) + certificate.public_bytes(serialization.Encoding.PEM)


def _general_names(names: Sequence[str]) -> list[x509.GeneralName]:
    general: list[x509.GeneralName] = []
    for name in names:
        try:
            general.append(x509.IPAddress(ipaddress.ip_address(name)))
        except ValueError:
            general.append(x509.DNSName(name))
    return general


def _builder(subject: x509.Name, end: dt.datetime, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .serial_number(x509.random_serial_number())
        .public_key(key.public_key())
        .not_valid_before(VALID_FROM)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _now() -> dt.datetime:
    return dt.datetime.now(dt.UTC)


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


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
