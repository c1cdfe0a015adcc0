"""The edge's certificates and ACME account.

Keys and chains are secrets in a project whose name no manifest or request can spell. This indexes their public facts.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

from rmctl.resources.canonical_json import Document
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

PROJECT, KEY = "_edge", "pem"
PREFIX = "certificate/"
ACCOUNT = "acme-account"
ANSWER_PREFIX = "acme-answer/"


class Answer(NamedTuple):
    """The latest answer to a certificate's challenge: the order's URL, the effect that sent it, and when."""

    order: str
    effect: str
    at: float


def name_for(*parts: str) -> str:
    """Return the name of the secret for a purpose, such as ("acme", DIRECTORY, HOST)."""
    return f"{parts[0]}-{hashlib.sha256(repr(parts).encode()).hexdigest()[:32]}"


def find(tx: Tx, name: str) -> StoredCertificate | None:
    document = meta.find(tx, PREFIX + name)
    return None if document is None else StoredCertificate.model_validate(document)


def list_all(tx: Tx) -> list[StoredCertificate]:
    return [StoredCertificate.model_validate(document) for document in meta.list_by_prefix(tx, PREFIX).values()]


def put(tx: Tx, certificate: StoredCertificate) -> None:
    meta.put(tx, PREFIX + certificate.id, certificate.model_dump(mode="json", by_alias=True, exclude_none=True))


def remove(tx: Tx, name: str) -> None:
    """Keep the answer for a renewal, whose order may still be open."""
    certificate, answer = find(tx, name), find_answer(tx, name)
    meta.remove(tx, PREFIX + name)
    if certificate is not None and answer is not None and answer.at < certificate.renew_at:
        remove_answer(tx, name)


def find_answer(tx: Tx, name: str) -> Answer | None:
    document = meta.find(tx, ANSWER_PREFIX + name)
    return None if document is None else Answer(**document)


def put_answer(tx: Tx, name: str, answer: Answer) -> None:
    meta.put(tx, ANSWER_PREFIX + name, answer._asdict())


def remove_answer(tx: Tx, name: str) -> None:
    meta.remove(tx, ANSWER_PREFIX + name)


def find_account(tx: Tx) -> Document | None:
    """Return {directory, email, url, thumbprint} of the account that was registered last, and `isLost` once it is."""
    account: Document | None = meta.find(tx, ACCOUNT)
    return account


def put_account(tx: Tx, account: Document | None) -> None:
    if account is None:
        meta.remove(tx, ACCOUNT)
    else:
        meta.put(tx, ACCOUNT, account)
