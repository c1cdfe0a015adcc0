"""What expires is announced, and an old CA can be extended."""

from __future__ import annotations

import ssl
import time
from datetime import UTC, datetime, timedelta
from socket import gethostname

import pytest
from cryptography import x509

from rmctl.api import certificate_authority, pinned_authority
from rmctl.api.certificate_authority import Authority
from rmctl.api.http.expiries import list_expiries
from rmctl.api.pinned_authority import fetch_extension
from rmctl.cli.diagnosis import database
from rmctl.resources.durations import DAY, HOUR
from rmctl.resources.kinds.route import RouteStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.store import resources
from rmctl.store.auth import api_tokens, credentials
from rmctl.store.cluster.sealed_secrets import SealedSecrets
from tests.fixtures.stores import store_on_each_database  # noqa: F401
from tests.support.dated_authority import write_dated_authority
from tests.support.http_serving import API, serving


def due(store, authority=None):
    with store.read() as tx:
        return [expiry.describe(tx.now) for expiry in list_expiries(tx, authority) if expiry.is_due(tx.now)]


def issue(store, name, ttl, purpose="user"):
    return store.write(lambda tx: api_tokens.issue(tx, f"secret-{name}", purpose, name, "viewer", ttl=ttl))


@pytest.mark.parametrize(("purpose", "noun"), [("user", "token"), ("certificate", "certificate")])
def test_a_credential_is_listed_from_30_days_before_its_end_until_it_is_replaced(store, clock, purpose, noun):
    issue(store, "ci", 90 * DAY, purpose)
    clock.time += 59 * DAY
    assert due(store) == []
    clock.time += DAY
    assert due(store) == [f"the {noun} of ci expires on 1970-04-01"]
    clock.time += 31 * DAY
    issue(store, "other", None)
    assert due(store) == [f"the {noun} of ci expired on 1970-04-01"]
    assert store.write(lambda tx: credentials.find_past_expiry(tx, "secret-ci")) == clock.time - DAY
    assert not issue(store, "ci", 90 * DAY, purpose), "no valid credential was replaced"
    assert due(store) == []


def test_disposable_tokens_and_logins_are_not_listed(store):
    issue(store, "ci", HOUR)
    issue(store, "lab", 7 * DAY, "login")
    assert due(store) == []


def test_a_tls_secret_is_listed_once_for_all_of_its_routes(store):
    served = StoredCertificate(id="own", digest="d", issuer="test", not_before=0.0, not_after=29.0 * DAY, source="1")

    def create(tx, name):
        spec = {"host": f"{name}.example.com", "bundle": "site", "job": "web", "certificate": {"secret": "wildcard"}}
        route = resources.create(tx, Ref("route", name, "shop"), spec)
        resources.replace_status(tx, route, RouteStatus(certificate=served))

    store.write(lambda tx: [create(tx, name) for name in ("www", "api")])
    assert due(store) == ["the certificate in secret wildcard of project shop expires on 1970-01-30"]


@pytest.mark.parametrize(("days_left", "is_due"), [(366, False), (364, True), (-1, True)])
def test_the_ca_gets_a_year_of_notice(store, clock, tmp_path, days_left, is_due):
    clock.time = time.time()
    write_dated_authority(tmp_path / "tls", age_days=3650 - days_left)
    assert bool(due(store, Authority(tmp_path / "tls", ()))) == is_due


def test_the_metric_has_the_earliest_end_of_each_kind(tmp_path):
    with serving(authority=Authority(tmp_path, ())) as served:
        issue(served.store, "late", 90 * DAY)
        issue(served.store, "soon", 9 * DAY)
        lines = [
            line.split() for line in served.client.get("/metrics").text.splitlines() if line.startswith("rm_expiry")
        ]
    assert {name: round(float(left) / DAY) for name, left in lines} == {
        'rm_expiry_seconds{kind="server"}': 365,
        'rm_expiry_seconds{kind="token"}': 9,
    }


def test_an_extended_ca_has_no_end_and_is_presented_after_a_restart(tmp_path):
    pinned = write_dated_authority(tmp_path, age_days=4000)
    assert Authority(tmp_path, ()).pem == pinned, "a start alone never replaces the CA"
    for has_end in (True, False):
        with serving(authority=Authority(tmp_path, ())) as served:
            assert served.client.post(f"{API}/server/authority/extend").json()["extended"] == has_end
    own, issuer = x509.load_pem_x509_certificates((tmp_path / "server.pem").read_bytes())
    assert issuer.not_valid_after_utc.year == 9999
    own.verify_directly_issued_by(x509.load_pem_x509_certificate(pinned))


def test_doctor_asks_for_the_restart_that_completes_an_extension(tmp_path):
    def findings(served):
        return [each for each in database(served.client.get(f"{API}/diagnosis").json()) if each.what == "authority"]

    write_dated_authority(tmp_path)
    with serving(authority=Authority(tmp_path, ())) as served:
        assert findings(served) == []
        served.client.post(f"{API}/server/authority/extend")
        (finding,) = findings(served)
        assert finding.state == "warn"
        assert finding.told.startswith(f"the CA was extended, but the old one is still in use on {gethostname()}")
    with serving(authority=Authority(tmp_path, ())) as served:
        assert findings(served) == []


def test_an_extension_reaches_the_other_servers_of_a_database(store, clock, tmp_path):
    shared = SealedSecrets(store, tmp_path / "secrets", clock.token)
    store.write(shared.join)
    write_dated_authority(tmp_path / "first")
    first = Authority(tmp_path / "first", (), shared=shared)
    assert Authority(tmp_path / "second", (), shared=shared).expires_at is not None
    first.extend()
    second = Authority(tmp_path / "second", (), shared=shared)
    assert second.expires_at is None
    assert Authority(tmp_path / "first", (), shared=shared).pem == second.pem


def test_only_a_certificate_for_the_pinned_key_counts_as_an_extension(tmp_path, monkeypatch):
    pinned = ssl.create_default_context(cadata=write_dated_authority(tmp_path, age_days=4000).decode())
    Authority(tmp_path, ()).extend()
    extended = Authority(tmp_path, ())
    namesake = ssl.PEM_cert_to_DER_cert(write_dated_authority(tmp_path / "other").decode())
    chain = [extended.certify("ci", "viewer", DAY).der, namesake, b"not a certificate"]
    monkeypatch.setattr(pinned_authority, "fetch_certificate_chain", lambda _host, _port: chain)
    assert fetch_extension(pinned, "127.0.0.1", 1) is None
    chain.append(ssl.PEM_cert_to_DER_cert(extended.pem.decode()))
    assert fetch_extension(pinned, "127.0.0.1", 1) == extended.pem.decode()


def test_a_server_certificate_that_is_not_yet_valid_is_replaced(tmp_path, monkeypatch):
    authority = Authority(tmp_path, ())
    (tmp_path / "server.pem").unlink()
    with monkeypatch.context() as older_release:
        older_release.setattr(certificate_authority, "VALID_FROM", datetime.now(UTC) + timedelta(days=100))
        authority.renew()
    assert authority.renew()
    assert not authority.renew()
