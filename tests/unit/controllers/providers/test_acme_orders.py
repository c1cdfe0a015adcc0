"""The certificate driver answers a challenge once per order, and every failure has a reason."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from rmctl.controllers.providers import acme_client, certificates
from rmctl.controllers.providers.certificates import PROVIDER, CertificateDriver
from rmctl.resources.names import Ref
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.effect import Applied, Deferred, EffectRecord, Rejected
from rmctl.resources.records.effect_kinds import FINISH_ORDER, OPEN_ORDER, REGISTER_ACCOUNT
from rmctl.store.auth.certificates import find_account, put
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.cluster.sealed_secrets import SealedSecrets
from tests.support import postgres
from tests.support.acme_server import an_acme_server, problem
from tests.support.fake_environment import FakeClock
from tests.support.stores import open_store

HOST = "app.example.com"
STEPS = count()
TIMED_OUT = problem("connection", "Timeout during connect")
ADVICE = f"Check that {HOST} resolves to the edge, and that port 80 is open"
IN_PROGRESS = Deferred("the certificate authority is still processing the order", 5.0)


class Server:
    """A server's driver. Its waits advance the clock."""

    def __init__(self, store, clock, files):
        def wait(seconds):
            clock.time += seconds

        polling = SimpleNamespace(now=clock.now, signal=lambda: SimpleNamespace(wait=wait))
        self.store, self._wait = store, wait
        self.driver = CertificateDriver(
            store, files, clock, lambda account, key, _: certificates.connect(account, key, polling)
        )

    def order(self, authority):
        """Open an order, and return the effect that finishes it."""
        if self.store.write(find_account) is None:
            account = {"directory": f"{authority.url}/directory", "email": "ops@example.com", "caCertificate": ""}
            assert isinstance(self.driver.apply(an_effect(REGISTER_ACCOUNT, account)), Applied)
        request = {"name": "acme-app", "host": HOST, "source": self.store.write(find_account)["thumbprint"]}
        return an_effect(FINISH_ORDER, request | {"order": self.driver.apply(an_effect(OPEN_ORDER, request)).ref})

    def finish(self, effect):
        """Retry the effect as the effect workers do, and return its final result."""
        for attempts in range(1, 10):
            result = self.driver.apply(replace(effect, attempts=attempts))
            if not isinstance(result, Deferred):
                return result
            assert result == IN_PROGRESS
            self._wait(result.retry_after)
        pytest.fail("the order does not end")


def an_effect(kind, request):
    key = f"certificate/{next(STEPS)}"
    return EffectRecord("uid", key, Ref("route", HOST), kind, PROVIDER, HOST, 1, "", request, "pending", 1, 0.0)


@pytest.fixture
def clock():
    return FakeClock(1_798_070_400.0)


@pytest.fixture
def authority(clock, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(acme_client, "POLLS", 2)
    monkeypatch.setattr(acme_client, "POLL_SECONDS", 2.5)
    with an_acme_server(HOST, clock.now) as authority:
        yield authority


@pytest.fixture
def server(tmp_path, clock):
    with closing(open_store(tmp_path, clock)) as store:
        yield Server(store, clock, SecretFiles(tmp_path / "secrets", clock.token))


@pytest.mark.parametrize("seconds", [10, 3])
def test_a_failing_validation_gets_one_answer_per_order(authority, server, seconds):
    authority.validation_seconds, authority.failure = seconds, TIMED_OUT
    refused = Rejected(f"the certificate authority says: Timeout during connect. {ADVICE}", "REFUSED")
    assert [server.finish(server.order(authority)) for _ in range(2)] == [refused, refused]
    assert authority.posts == [1, 1]


@pytest.mark.parametrize("was_answered", [False, True], ids=["first answer", "answered before an upgrade"])
def test_a_conflict_means_that_the_validation_is_in_progress(authority, server, clock, was_answered):
    authority.conflicts = True
    effect = server.order(authority)
    authority.validation_began = clock.time if was_answered else None
    authority.replies["finalize"] = [(409, problem("malformed"))]
    assert (type(server.finish(effect)), authority.posts) == (Applied, [1])


def test_a_restarted_server_does_not_answer_again(authority, clock, tmp_path):
    files = SecretFiles(tmp_path / "secrets", clock.token)
    with closing(open_store(tmp_path, clock)) as store:
        first = Server(store, clock, files)
        effect = first.order(authority)
        assert first.driver.apply(effect) == IN_PROGRESS
    with closing(open_store(tmp_path, clock)) as store:
        assert (type(Server(store, clock, files).finish(effect)), authority.posts) == (Applied, [1])


def test_forgetting_an_expired_certificate_keeps_the_answer_for_its_renewal(authority, server, clock):
    expired = StoredCertificate(id="acme-app", digest="", issuer="", not_before=0, not_after=clock.time - 1, source="")
    server.store.write(lambda tx: put(tx, expired))
    effect = server.order(authority)
    assert server.driver.apply(effect) == IN_PROGRESS
    server.driver.prune()
    assert (type(server.finish(effect)), authority.posts) == (Applied, [1])


@pytest.mark.needs("postgres")
def test_a_server_that_takes_over_during_the_answer_does_not_repeat_it(authority, clock, tmp_path, monkeypatch):
    url, results = postgres.emptied(), []
    with (
        closing(postgres.open_store(url, tmp_path / "a", clock)) as a,
        closing(postgres.open_store(url, tmp_path / "b", clock)) as b,
    ):
        first, second = (Server(store, clock, SealedSecrets(store, tmp_path, clock.token)) for store in (a, b))
        effect, answer = first.order(authority), acme_client.client.ClientV2.answer_challenge

        def stall(*arguments):
            monkeypatch.setattr(acme_client.client.ClientV2, "answer_challenge", answer)
            results.append(second.driver.apply(effect))
            return answer(*arguments)

        monkeypatch.setattr(acme_client.client.ClientV2, "answer_challenge", stall)
        results.append(first.driver.apply(effect))
        assert (results, type(second.finish(effect)), authority.posts) == ([IN_PROGRESS] * 2, Applied, [1])


def test_a_recreated_route_does_not_answer_the_order_that_it_inherits(authority, server):
    assert server.driver.apply(server.order(authority)) == IN_PROGRESS
    assert (type(server.finish(server.order(authority))), authority.posts) == (Applied, [1])


@pytest.mark.parametrize("reply", [None, (500, problem("serverInternal")), (504, "")], ids=["dropped", "500", "504"])
def test_an_answer_that_may_be_lost_fails_the_order_and_the_next_one_succeeds(authority, server, clock, reply):
    authority.replies["challenge"] = [reply]
    effect = server.order(authority)
    assert server.driver.apply(effect).code == "UNAVAILABLE"
    clock.time += 110
    overdue = Rejected(f"the challenge is still pending 2m after it was answered. {ADVICE}", "REFUSED")
    assert (server.finish(effect), server.finish(effect), authority.posts) == (overdue, overdue, [1])
    assert (type(server.finish(server.order(authority))), authority.posts) == (Applied, [2])


@pytest.mark.parametrize(
    "replies",
    [[(429, problem("rateLimited", "slow"))], [(503, "busy")], [(400, problem("badNonce"))] * 2],
    ids=["rate limit", "overload", "bad nonces"],
)
def test_an_answer_that_the_authority_turned_away_is_sent_again(authority, server, replies):
    authority.replies["challenge"] = list(replies)
    effect = server.order(authority)
    assert isinstance(server.driver.apply(effect), Deferred)
    assert (type(server.finish(effect)), authority.posts) == (Applied, [len(replies) + 1])


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        ((409, ""), "cannot use {}/directory: HTTP 409 Conflict"),
        ((502, "<html>"), "cannot use {}/directory: HTTP 502 Bad Gateway"),
        ((403, {}), "the certificate authority says: HTTP 403 Forbidden"),
        ((403, problem("unauthorized", " ")), "the certificate authority says: The client lacks sufficient auth"),
    ],
)
def test_a_refusal_without_a_detail_has_a_reason(authority, server, reply, reason):
    request = server.order(authority).request
    authority.replies["new_order"] = [reply]
    result = server.driver.apply(an_effect(OPEN_ORDER, request))
    assert (result.reason if isinstance(result, Deferred) else result.error).startswith(reason.format(authority.url))


def test_a_failed_validation_without_a_detail_has_a_reason(authority, server):
    authority.validation_seconds, authority.failure = 1, problem("dns")
    assert "says: There was a problem with a DNS query" in server.finish(server.order(authority)).error
