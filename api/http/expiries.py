"""The list of everything that expires, for `rmctl doctor` and the metrics."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Literal, NamedTuple

from rmctl.resources.commands import quoted
from rmctl.resources.durations import DAY
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.store import listing, resources
from rmctl.store.auth import api_tokens
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt

if TYPE_CHECKING:
    from rmctl.api.certificate_authority import Authority

Kind = Literal["authority", "server", "certificate", "token", "secret"]
NOTICE_SECONDS = 30 * DAY
AUTHORITY_NOTICE_SECONDS = 365 * DAY
DISPOSABLE_SECONDS = DAY
"""The longest lifetime of a credential that is meant to lapse, and so gets no notice."""
GRANT_KINDS: dict[str, Kind] = {"user": "token", "certificate": "certificate"}


class Expiry(NamedTuple):
    at: float
    kind: Kind
    subject: str
    remedy: str

    def is_due(self, now: float) -> bool:
        return self.at - now <= (AUTHORITY_NOTICE_SECONDS if self.kind == "authority" else NOTICE_SECONDS)

    def describe(self, now: float) -> str:
        verb = "expired" if self.at <= now else "expires"
        return f"{self.subject} {verb} on {rfc3339(self.at)[:10]}"


def list_expiries(tx: Tx, authority: Authority | None) -> list[Expiry]:
    """Return the list, the earliest first. A route reports on its ACME certificate, which the edge renews."""
    own = () if authority is None else _of_authority(authority)
    return sorted({*own, *_of_users(tx), *_of_routes(tx)})


def _of_authority(authority: Authority) -> Iterator[Expiry]:
    if authority.expires_at is not None:
        remedy = "run `rmctl config authority --extend`, and restart each server"
        yield Expiry(authority.expires_at, "authority", "the CA", remedy)
    remedy = "if the server does not renew it within minutes, see its log"
    yield Expiry(authority.server_expires_at, "server", "the server's certificate", remedy)


def _of_users(tx: Tx) -> Iterator[Expiry]:
    for grant in api_tokens.list_with_expired(tx):
        kind = GRANT_KINDS.get(grant.purpose)
        if kind is None or grant.expires_at is None or grant.expires_at <= grant.created_at + DISPOSABLE_SECONDS:
            continue
        issue = "`rmctl config token`" if kind == "token" else "`rmctl config certificate`"
        revoke = quoted("config revoke", grant.name)
        remedy = f"issue a new one with {issue}, or remove all of this user's access with {revoke}"
        yield Expiry(grant.expires_at, kind, f"the {kind} of {grant.name}", remedy)


def _of_routes(tx: Tx) -> Iterator[Expiry]:
    for project, name, secret in listing.list_fields(tx, "route", "spec.certificate.secret"):
        with suppress(Corrupt):  # reported separately
            served = resources.get(tx, Ref("route", name, project)).status.certificate
            if served is not None and served.source:
                subject = f"the certificate in secret {secret} of project {project}"
                yield Expiry(served.not_after, "secret", subject, "store a new one with `rmctl secret set`")
