"""Certificates recover from a lost account and an outage, and can be replaced early."""

from __future__ import annotations

from contextlib import closing
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from josepy import jwk

from rmctl.api.http.operations.reconcile import reconcile_now, request_renewal
from rmctl.api.http.problems import Problem
from rmctl.controllers.providers import certificates
from rmctl.resources.names import route_name
from rmctl.store import events
from rmctl.store.auth.certificates import KEY, PROJECT
from rmctl.store.auth.secrets import SecretFiles
from tests.support.acme_server import an_acme_server
from tests.support.elastic_fleet import ref_of
from tests.support.failover_bundle import ACME, HOST, run
from tests.support.traffic_fleet import TrafficFleet

ROUTE = f"route/{HOST}"
DAY = 86400


class CertifiedFleet(TrafficFleet):
    def _other_drivers(self):
        def connect(account, key, _environment):
            request = account["request"] | {"directory": f"{self.authority.url}/directory"}
            polling = SimpleNamespace(now=self.clock.now, signal=lambda: SimpleNamespace(wait=lambda _seconds: None))
            return certificates.connect(account | {"request": request}, key, polling)

        self.keys = SecretFiles(self._directory / "secrets", self.clock.token)
        return [certificates.CertificateDriver(self.store, self.keys, self.clock, connect)]

    def serve(self, **route):
        self.apply("edge/edge", {"nodes": "", "acme": ACME})
        run(self, {}, routes=[{"host": HOST, **route}])

    def served_key(self):
        route = self.get(ROUTE)
        assert route.status.edges == ("a",)
        pem = self.keys.value(PROJECT, route.status.certificate.id, KEY)
        return x509.load_pem_x509_certificates(pem.encode())[0].public_key()

    def act(self, action, target=ROUTE, *arguments):
        self.write(lambda tx: action(tx, ref_of(target), *arguments))
        self.advance(0.5)


@pytest.fixture
def fleet(tmp_path, clouds, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    fleet = CertifiedFleet(tmp_path, clouds)
    with closing(fleet.store), an_acme_server(HOST, fleet.clock.now) as fleet.authority:
        fleet.authority.validation_seconds = 0
        fleet.set_up(1)
        yield fleet


def a_strangers_account():
    return jwk.JWKEC(key=ec.generate_private_key(ec.SECP256R1()).public_key()).to_json()


@pytest.mark.parametrize("others", [0, 1], ids=["unknown URL", "URL of another account"])
def test_a_lost_account_is_registered_again(fleet, others):
    fleet.serve()
    key = fleet.served_key()
    fleet.authority.accounts = [a_strangers_account() for _ in range(others)]
    fleet.advance(61 * DAY, step=61 * DAY)
    assert "no longer knows the edge's account" in fleet.get(ROUTE).status.issuance.message
    assert (len(fleet.authority.accounts), fleet.condition("edge/edge")[0]) == (others + 1, "Serving")
    fleet.advance(61, step=61)
    assert (fleet.get(ROUTE).status.issuance.state, fleet.served_key() == key) == ("Valid", False)


def test_an_authority_that_keeps_losing_the_account_is_not_asked_in_a_loop(fleet):
    refusals = [(400, {"type": "urn:ietf:params:acme:error:accountDoesNotExist"})] * 10
    fleet.authority.replies["new_order"] = refusals
    fleet.serve()
    fleet.advance(120, step=10)
    assert len(refusals) == 8


@pytest.mark.parametrize(("endpoint", "target"), [("new_order", ROUTE), ("order", ROUTE), ("account", "edge/edge")])
def test_reconcile_retries_a_step_that_is_backing_off(fleet, endpoint, target):
    fleet.authority.replies[endpoint] = [None] * 100
    fleet.serve()
    fleet.advance(40, step=5)
    fleet.authority.replies.clear()
    fleet.advance(1)
    assert fleet.condition(ROUTE)[0] == "NoCertificate"
    fleet.act(reconcile_now, target)
    assert fleet.condition(ROUTE)[0] == "Serving"


def test_a_requested_renewal_replaces_the_key_once(fleet):
    fleet.serve()
    key = fleet.served_key()
    fleet.act(reconcile_now)
    assert fleet.served_key() == key
    fleet.act(request_renewal, ROUTE, "ops")
    fleet.advance(DAY, step=DAY / 2)
    route = fleet.get(ROUTE)
    with fleet.store.read() as tx:
        stored = [event for event in events.list_for(tx, uid=route.uid) if event.type == "CertificateStored"]
    assert (fleet.served_key() == key, len(fleet.authority.posts), sum(e.count for e in stored)) == (False, 2, 2)
    assert (route.status.certificate.renewal_requested_at, fleet.condition(ROUTE)[0]) == (None, "Serving")


def test_a_requested_renewal_outlasts_a_failed_order_while_the_old_certificate_is_served(fleet):
    fleet.serve()
    key = fleet.served_key()
    fleet.authority.replies["new_order"] = [(403, {"type": "urn:ietf:params:acme:error:unauthorized", "detail": "no"})]
    fleet.act(request_renewal, ROUTE, "ops")
    assert (fleet.served_key(), fleet.get(ROUTE).status.issuance.message) == (key, "the certificate authority says: no")
    fleet.advance(61, step=61)
    assert fleet.served_key() != key


def test_any_route_of_a_host_retries_and_renews_their_shared_certificate(fleet):
    fleet.authority.replies["new_order"] = [(403, {"type": "urn:ietf:params:acme:error:rejectedIdentifier"})]
    fleet.serve()
    run(fleet, {}, routes=[{"host": HOST}, {"host": HOST, "path": "/api"}])
    younger = f"route/{route_name(f'{HOST}/api')}"
    fleet.act(reconcile_now, younger)
    key = fleet.served_key()
    fleet.act(request_renewal, younger, "ops")
    assert (fleet.served_key() == key, len(fleet.authority.posts)) == (False, 2)
    assert fleet.get(younger).status.certificate == fleet.get(ROUTE).status.certificate


def test_only_an_ordered_certificate_can_be_renewed(fleet):
    fleet.serve(certificate={"secret": "own"})
    with pytest.raises(Problem, match='its certificate comes from secret "own"'):
        fleet.act(request_renewal, ROUTE, "ops")
    with pytest.raises(Problem, match="cannot renew edge/edge: only a route"):
        fleet.act(request_renewal, "edge/edge", "ops")
