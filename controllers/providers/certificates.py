"""Stores the edge's certificates, which come from a user's secret or from an ACME server."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING

from rmctl.controllers.providers.certificate_errors import AccountLost, TryLater, Unusable
from rmctl.controllers.providers.challenge_answer import ChallengeAnswer
from rmctl.controllers.runtime.driver import Safety
from rmctl.controllers.runtime.retry import exponential_delay
from rmctl.resources.canonical_json import Document, digest_of
from rmctl.resources.extras import install_hint
from rmctl.resources.kinds.route import CHAIN_KEY, PRIVATE_KEY
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.effect import Absent, Applied, ApplyResult, Deferred, EffectRecord, Observation, Rejected
from rmctl.resources.records.effect_kinds import FINISH_ORDER, IMPORT_CERTIFICATE, OPEN_ORDER, REGISTER_ACCOUNT
from rmctl.store import listing, queue
from rmctl.store.auth import certificates, secrets
from rmctl.store.auth.certificates import KEY, PROJECT, name_for
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store

if TYPE_CHECKING:
    from rmctl.controllers.providers.acme_client import Authority

PROVIDER = "certificates"
NEXT_KEY = "next"
"""The private key of a host's open order."""
MIN_RETRY_SECONDS, MAX_RETRY_SECONDS = 5.0, 3600.0
NOT_INSTALLED = f"ACME support is not installed on the server; {install_hint('acme')}, then restart the server"


def connect(account: Document, key: str, environment: Environment) -> Authority:
    try:
        from rmctl.controllers.providers.acme_client import Authority  # noqa: PLC0415 - an optional dependency
    except ImportError:
        raise TryLater(NOT_INSTALLED) from None
    return Authority(account, key, environment)


class CertificateDriver:
    """Every step stores its key before it contacts the authority, and reads an order before it changes it."""

    provider = PROVIDER
    creates = frozenset({REGISTER_ACCOUNT, OPEN_ORDER, FINISH_ORDER, IMPORT_CERTIFICATE})
    safe: Mapping[str, Safety] = MappingProxyType(dict.fromkeys(creates, "condition"))

    def __init__(
        self,
        store: Store,
        files: SecretFiles,
        environment: Environment,
        connect: Callable[[Document, str, Environment], Authority] = connect,
    ) -> None:
        self._store, self._files, self._environment, self._connect = store, files, environment, connect

    def prune(self) -> None:
        """Forget the certificates that have expired, and whatever a restore has left without its key."""
        with self._store.read() as tx:
            stored, account = certificates.list_all(tx), certificates.find_account(tx)
        now = self._environment.now()
        gone = [each.id for each in stored if each.not_after < now or self._value(each.id) is None]
        has_lost_account = account is not None and self._value(account["key"]) is None
        if gone or has_lost_account:
            self._store.write(partial(_forget, gone, has_lost_account=has_lost_account))
        for name in gone:
            self._files.remove(PROJECT, name, KEY)

    def observe(self, _effect: EffectRecord, _reader: object) -> Observation:
        return Absent()

    def apply(self, effect: EffectRecord) -> ApplyResult:
        steps = {
            REGISTER_ACCOUNT: self._register,
            OPEN_ORDER: self._open,
            FINISH_ORDER: self._finish,
            IMPORT_CERTIFICATE: self._import,
        }
        backoff = exponential_delay(effect.attempts, MIN_RETRY_SECONDS, MAX_RETRY_SECONDS)
        try:
            return Applied(steps[effect.kind](effect))
        except TryLater as error:
            return Deferred(str(error), error.seconds or backoff, "UNAVAILABLE" if error.is_failure else "")
        except AccountLost as error:
            self._store.write(_mark_account_lost)
            return Rejected(str(error), "REFUSED")
        except Unusable as error:
            return (
                Deferred(str(error), backoff, "REFUSED")
                if effect.kind == REGISTER_ACCOUNT
                else Rejected(str(error), "REFUSED")
            )

    def _register(self, effect: EffectRecord) -> str:
        request = effect.request
        name = name_for("account", request["directory"])
        key = self._value(name) or self._put(name, KEY, _new_key())
        account = {"request": request, "key": name}
        url, thumbprint = self._connect(account, key, self._environment).register()
        self._store.write(lambda tx: certificates.put_account(tx, account | {"url": url, "thumbprint": thumbprint}))
        return url

    def _open(self, effect: EffectRecord) -> str:
        request = effect.request
        authority = self._authority(request)
        return authority.open_order(request["host"], self._put(request["name"], NEXT_KEY, _new_key()))

    def _finish(self, effect: EffectRecord) -> str:
        """Leave the order unused if the host's previous route has renewed the certificate in the meantime."""
        request = effect.request
        with self._store.read() as tx:
            stored = certificates.find(tx, request["name"])
        if stored is not None and self._environment.now() < stored.renew_at:
            return stored.digest
        if (key := self._files.value(PROJECT, request["name"], NEXT_KEY)) is None:
            raise Unusable("the order's private key is no longer stored")
        answer = ChallengeAnswer(self._store, request["name"], request["order"], effect.id)
        chain = self._authority(request).finish_order(request["order"], request["host"], key, answer)
        return self._keep(request, chain, key, source="")

    def _import(self, effect: EffectRecord) -> str:
        request = effect.request
        values = self._files.values(request["project"], request["from"])
        try:
            return self._keep(request, values.get(CHAIN_KEY, ""), values.get(PRIVATE_KEY, ""), source=request["source"])
        except Unusable as error:
            raise Unusable(f'secret "{request["from"]}": {error}') from None

    def _authority(self, request: Document) -> Authority:
        with self._store.read() as tx:
            account = certificates.find_account(tx)
        if account is None or account["thumbprint"] != request["source"] or not (key := self._value(account["key"])):
            raise TryLater("waiting for the edge's ACME account", is_failure=False)
        return self._connect(account, key, self._environment)

    def _keep(self, request: Document, chain: str, key: str, *, source: str) -> str:
        from rmctl.controllers.providers import certificate_keys  # noqa: PLC0415 - slow to import

        pem, leaf = certificate_keys.validated(chain, key, request["host"], self._environment.now())
        certificate = StoredCertificate(
            id=request["name"],
            digest=digest_of(chain)[:16],
            issuer=certificate_keys.issuer_of(leaf),
            not_before=leaf.not_valid_before_utc.timestamp(),
            not_after=leaf.not_valid_after_utc.timestamp(),
            source=source,
        )
        digest = self._files.put(PROJECT, certificate.id, KEY, pem).scoped

        def index(tx: Tx) -> None:
            secrets.put(tx, PROJECT, certificate.id, KEY, digest)
            _put_if_new(certificate, tx)

        self._store.write(index)
        return certificate.digest

    def _value(self, name: str) -> str | None:
        return self._files.value(PROJECT, name, KEY)

    def _put(self, name: str, key: str, value: str) -> str:
        """Index the value too, so that it follows the database between SQLite and PostgreSQL."""
        digest = self._files.put(PROJECT, name, key, value).scoped
        self._store.write(lambda tx: secrets.put(tx, PROJECT, name, key, digest))
        return value


def _mark_account_lost(tx: Tx) -> None:
    """Have the edge register the same key again. The thumbprint stays valid, so the proxies need no reload."""
    if (account := certificates.find_account(tx)) is not None:
        certificates.put_account(tx, account | {"isLost": True})
    for ref in listing.list_refs(tx, "edge"):
        queue.enqueue(tx, ref)


def _put_if_new(certificate: StoredCertificate, tx: Tx) -> None:
    """A step that is repeated after a crash must not erase a request to replace the certificate that it stored."""
    stored = certificates.find(tx, certificate.id)
    if stored is None or (stored.digest, stored.source) != (certificate.digest, certificate.source):
        certificates.put(tx, certificate)


def _forget(names: list[str], tx: Tx, *, has_lost_account: bool) -> None:
    for name in names:
        certificates.remove(tx, name)
        secrets.remove(tx, PROJECT, name, KEY)
    if has_lost_account:
        certificates.put_account(tx, None)
    for ref in (*listing.list_refs(tx, "edge"), *listing.list_refs(tx, "route")):
        queue.enqueue(tx, ref)


def _new_key() -> str:
    from rmctl.controllers.providers import certificate_keys  # noqa: PLC0415 - slow to import

    return certificate_keys.new_key()
