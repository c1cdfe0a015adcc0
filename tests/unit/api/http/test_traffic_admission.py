"""Invalid routes, addresses and claims get one error, and nothing is stored."""

from __future__ import annotations

import httpx
import pytest

from rmctl.api.http.services import Caller
from rmctl.controllers.admission.missing_references import not_found
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, a_document, serving
from tests.support.job_stage import a_job

PORTS = {"requiredHostPorts": ["8101/tcp", "9000/udp"]}
ALLOW = {"default": ["*.example.com", "9000/udp"], "other": ["*"]}


def a_site(name="site", project="default", bundle=None, **entry):
    spec = a_bundle(a_job_entry(**{"requirements": PORTS} | entry), **bundle or {})
    return a_document("bundle", name, spec, project=project)


def to(host, name="site", project="default"):
    return a_site(name, project, routes=[{"host": host}])


@pytest.fixture(scope="module")
def server():
    with serving(tokens={"limited": Caller("lena", "admin", frozenset({"default"}))}) as server:
        server.put_pool()
        server.apply(
            a_document("edge", "edge", {"nodes": "edge=yes", "allow": ALLOW}),
            a_document("address", "mine", {"ip": "192.0.2.10"}),
            a_document("address", "theirs", {"ip": "192.0.2.11", "project": "other"}),
            to("taken.example.com", "secret-name", "other"),
            to("shop.example.com", "shop"),
        ).raise_for_status()
        yield server


NOT_A_HOST = ("a.example.com\n    server x", "a.example.com #", "${HOME}.example.com", "https://a.example.com", "web")
NOT_A_HOST += ("*.example.com", "a.example.com:443", "a.example.com.", "192.0.2.1", "a" * 64 + ".com", "\u212a.com", "")


@pytest.mark.parametrize(
    ("document", "code", "text"),
    [
        *((to(host), 422, "must be a host name") for host in NOT_A_HOST),
        (to("TAKEN.example.com"), 409, "already used by another project"),
        (to("shop.example.com"), 409, "already used by bundle/shop"),
        (to("badexample.com"), 422, "allows project default only *.example.com, 9000/udp"),
        (a_site(routes=[{"host": "a.example.com"}] * 2), 422, "already used in this bundle"),
        (a_site(routes=[{"listen": "9000"}]), 422, "must be PORT/tcp or PORT/udp"),
        (a_site(routes=[{"listen": "443/tcp"}], project="other"), 422, "the edge uses 443/tcp"),
        (a_site(routes=[{"listen": "9000/udp"}], count=2), 422, "a UDP route has one backend"),
        (a_site(routes=[{"host": "a.example.com", "port": 9000}]), 422, "the job has 8101/tcp, 9000/udp"),
        (a_site(routes=[{"host": "a.example.com"}], requirements={}), 422, "needs a TCP port"),
        (a_site(address="theirs"), 422, "it has mine"),
        (a_site(address="mine", count=2), 422, "follows one job"),
        (a_site(command=["serve", "${address}"]), 422, "the job has no address"),
        (a_site(onDemotion="restart"), 422, "requires resiliencePolicy and failover"),
        (a_site(bundle={"failover": {}}), 422, "requires resiliencePolicy"),
        (a_document("edge", "second", {"nodes": ""}), 422, "a fleet has one edge"),
        (a_document("edge", "edge", {"nodes": "", "acme": {"agreeToTerms": False}}), 422, "must be true"),
        (a_document("address", "twin", {"ip": "192.0.2.10"}), 422, "is already address/mine"),
        (a_document("address", "cidr", {"ip": "192.0.2.12/24"}), 422, "without a prefix length"),
        (
            a_document("route", "a.example.com", {"host": "a.example.com", "bundle": "b", "job": "j"}),
            403,
            "by a bundle",
        ),
    ],
)
def test_an_invalid_document_is_refused(server, document, code, text):
    response = server.apply(document)
    assert (response.status_code, text in response.text) == (code, True), response.text
    assert "secret-name" not in response.text
    assert [item["metadata"]["name"] for item in server.get("namespaces/default/bundles")["items"]] == ["shop"]


def test_one_apply_may_move_a_host_but_not_claim_it_twice(server):
    dry = {"dryRun": True}
    assert server.apply(to("a.example.com", "x"), to("a.example.com", "y"), **dry).status_code == 409
    assert server.apply(to("shop.example.com", "new"), a_site("shop"), **dry).status_code == 200


@pytest.mark.parametrize(("kind", "spec"), [("edge", {"nodes": ""}), ("address", {"ip": "192.0.2.12"})])
def test_a_limited_token_cannot_change_the_edge_or_an_address(server, kind, spec):
    url, body = f"http://127.0.0.1:{server.port}{API}/batch", {"documents": [a_document(kind, "edge", spec)]}
    response = httpx.post(url, json=body, headers={"Authorization": "Bearer limited"}, trust_env=False)
    assert response.status_code == 403


def test_a_limited_token_cannot_enter_a_proxy(server):
    proxy = a_job(name="rmctl-edge.primary.a", bundle="rmctl-edge", jobName="a", proxy="http")
    server.store.write(lambda tx: resources.create(tx, proxy.ref, proxy.document))
    url = f"http://127.0.0.1:{server.port}{API}/jobs/{proxy.name}/exec"
    response = httpx.post(url, json={"command": ["ls"]}, headers={"Authorization": "Bearer limited"}, trust_env=False)
    assert (response.status_code, "belongs to the edge" in response.text) == (403, True)


def test_a_routed_process_without_a_probe_gets_a_warning(server):
    assert "without a readiness probe" in server.apply(to("a.example.com"), dryRun=True).headers["Warning"]


def test_a_bundle_without_a_backup_cannot_be_switched(server):
    response = server.client.post(f"{API}/bundles/shop/switch", json={"to": "backup"})
    assert (response.status_code, "resiliencePolicy" in response.text) == (400, True)


def test_a_missing_address_is_reported_with_the_known_ones():
    hints = [not_found("spec.address", "address", "front", known).hint for known in ((), ("ingest",))]
    assert hints == ["addresses: none yet", "addresses: ingest"]
