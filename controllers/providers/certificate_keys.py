"""Generates the edge's private keys, and validates certificate chains."""

from __future__ import annotations

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from rmctl.controllers.providers.certificate_errors import Unusable
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.route import CHAIN_KEY, PRIVATE_KEY

MIN_RSA_BITS = 2048


def new_key() -> str:
    return _key_pem(ec.generate_private_key(ec.SECP256R1()))


def _key_pem(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> str:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()


def validated(chain: str, key: str, host: str, now: float) -> tuple[str, x509.Certificate]:
    """Return the chain and key as one PEM file, and the host's certificate. Raises Unusable.

    HAProxy refuses its whole configuration over one certificate that OpenSSL does not accept.
    """
    try:
        links = x509.load_pem_x509_certificates(chain.encode())
        weak = [link for link in links if _is_weak(link)]
    except (ValueError, UnsupportedAlgorithm):
        raise Unusable(f"{CHAIN_KEY} is not a certificate chain in PEM format") from None
    try:
        private = serialization.load_pem_private_key(key.encode(), None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise Unusable(f"{PRIVATE_KEY} is not an unencrypted private key in PEM format") from None
    leaf = next((link for link in links if link.public_key() == private.public_key()), None)
    if leaf is None:
        raise Unusable(f"{PRIVATE_KEY} is not the key of a certificate in {CHAIN_KEY}")
    if weak or not isinstance(private, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise Unusable(f"the chain needs ECDSA or RSA keys of at least {MIN_RSA_BITS} bits, and SHA-256 or stronger")
    alternatives = (each.value for each in leaf.extensions if isinstance(each.value, x509.SubjectAlternativeName))
    names = [name.lower() for each in alternatives for name in each.get_values_for_type(x509.DNSName)]
    if {host, f"*.{host.partition('.')[2]}"}.isdisjoint(names):
        raise Unusable(f"the certificate is for {', '.join(names) or 'no host name'}, not for {host}")
    if (expiry := leaf.not_valid_after_utc.timestamp()) <= now:
        raise Unusable(f"the certificate expired at {rfc3339(expiry)}")
    ordered = (leaf, *(link for link in links if link != leaf))
    return "".join(link.public_bytes(serialization.Encoding.PEM).decode() for link in ordered) + _key_pem(private), leaf


def _is_weak(link: x509.Certificate) -> bool:
    key = link.public_key()
    has_weak_signature = link.issuer != link.subject and isinstance(
        link.signature_hash_algorithm, hashes.SHA1 | hashes.MD5
    )
    return has_weak_signature or (isinstance(key, rsa.RSAPublicKey) and key.key_size < MIN_RSA_BITS)


def issuer_of(leaf: x509.Certificate) -> str:
    names = leaf.issuer.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(names[0].value) if names else leaf.issuer.rfc4514_string()
