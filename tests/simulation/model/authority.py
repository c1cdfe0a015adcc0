"""A simulated certificate authority, and secret files in memory, for the real certificate driver."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rmctl.controllers.providers.certificate_errors import AccountLost, TryLater, Unusable
from rmctl.controllers.providers.challenge_answer import ChallengeAnswer
from rmctl.resources.canonical_json import digest_of
from rmctl.store.auth import certificates
from rmctl.store.auth.secrets import SecretFiles

if TYPE_CHECKING:
    from tests.simulation.world import World

THUMBPRINT = "thumbprint"
SHORT_LIFETIME_SECONDS, LONG_LIFETIME_SECONDS = 24, 90 * 86_400
"""A host's first certificate is short-lived, so that most runs renew it once."""


class MemorySecrets(SecretFiles):
    def __init__(self) -> None:
        super().__init__(Path("unused"), str)
        self._values: dict[tuple[str, str], dict[str, str]] = {}

    def _read(self, project: str, name: str) -> dict[str, str]:
        return self._values.get((project, name), {})

    def _write(self, project: str, name: str, values: dict[str, str]) -> None:
        self._values[project, name] = values

    def _remove(self, project: str, name: str, keys: Collection[str] | None) -> None:
        values = self._read(project, name)
        self._write(project, name, {key: text for key, text in values.items() if keys and key not in keys})

    def ensure_key(self) -> bytes:
        return b"key"


@dataclass(frozen=True)
class Issued:
    chain: str
    renew_at: float


@dataclass(frozen=True)
class Validation:
    ends_at: float
    succeeds: bool


class SimAuthority:
    """Fails the run if a challenge is answered twice, or a certificate is issued before the last is due for renewal."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._orders: list[Issued | None] = []
        self._validations: dict[str, Validation] = {}
        self.latest: dict[str, Issued] = {}
        self.has_lost_account = False
        self.abandoned: set[str] = set()
        """The hosts whose order may have been cancelled, because their route or the edge was removed."""

    def connect(self, *_: object) -> Any:
        return self

    def register(self) -> tuple[str, str]:
        self._transmit()
        self.has_lost_account = False
        return "account", THUMBPRINT

    def open_order(self, _host: str, _key: str) -> str:
        self._transmit()
        if self.has_lost_account:
            raise AccountLost("no such account")
        self._orders.append(None)
        url = str(len(self._orders) - 1)
        self._transmit()
        return url

    def finish_order(self, url: str, host: str, key: str, answer: ChallengeAnswer) -> str:
        self._transmit()
        if (issued := self._orders[int(url)]) is None:
            self._authorize(url, host, answer)
            self._check_renewal(host)
            issued = self._orders[int(url)] = self.latest[host] = self._issue(host, key)
        self._transmit()
        return issued.chain

    def _authorize(self, url: str, host: str, answer: ChallengeAnswer) -> None:
        """Like Let's Encrypt's, a challenge looks unanswered until its validation ends."""
        world = self._world
        if not self._is_validated(url):
            if answer.claim():
                if url in self._validations:
                    world.fail(f"the challenge of {host} is answered twice in one order")
                succeeds = world.healing or world.random.random() >= 0.03
                self._validations[url] = Validation(world.scheduler.now + world.random.choice((0, 0, 3)), succeeds)
            elif answer.is_overdue():
                raise Unusable("the challenge is still pending")
        if not self._is_validated(url):
            raise TryLater("still processing the order", 1.0, is_failure=False)
        if not self._validations[url].succeeds:
            raise Unusable("the challenge failed")

    def _is_validated(self, url: str) -> bool:
        return url in self._validations and self._world.scheduler.now >= self._validations[url].ends_at

    def _transmit(self) -> None:
        """A request or its response takes time, and may be lost. The server may die during it, or just after."""
        world, draw = self._world, self._world.random.random()
        if not world.healing and draw < 0.06 * bool(world.rates.kills):
            world.run_fault("kill", self._kill_server)
        world.scheduler.sleep(0.2)
        if not world.healing and draw > 0.93:
            raise TryLater("connection reset", 2.0)

    def _kill_server(self) -> None:
        world = self._world
        world.scheduler.sleep(0.2)
        for _ in range(world.random.randrange(8)):
            world.scheduler.pause()
        if world.server is not None and not world.healing:
            world.counts["kills during an order"] += 1
            world.kill_server(world.server)
            world.boot()
            world.disturb()

    def _check_renewal(self, host: str) -> None:
        previous, now = self.latest.get(host), self._world.scheduler.now
        self._world.counts["certificates" if previous is None else "renewals"] += 1
        if previous is None:
            return
        with self._world.committed() as tx:
            is_stored = any(each.digest == digest_of(previous.chain)[:16] for each in certificates.list_all(tx))
        if now < previous.renew_at - 0.002 and (is_stored or host not in self.abandoned):
            self._world.fail(f"{host} gets another certificate {previous.renew_at - now:.0f} s before its renewal")

    def _issue(self, host: str, pem: str) -> Issued:
        key = serialization.load_pem_private_key(pem.encode(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        now = int(self._world.scheduler.now)
        lifetime = LONG_LIFETIME_SECONDS if self._world.healing or host in self.latest else SHORT_LIFETIME_SECONDS
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, host)])
        begins, ends = (datetime.fromtimestamp(at, UTC) for at in (now, now + lifetime))
        builder = x509.CertificateBuilder(name, name, key.public_key(), len(self._orders), begins, ends)
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
        chain = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
        return Issued(chain, now + lifetime * 2 / 3)
