"""The web UI over HTTP: content, wording, access control and response headers."""

from __future__ import annotations

from typing import Any

import httpx2
import pytest

from rmctl.api.http.pages.parts.charts import Segment, bar
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, Inventory, NodeFacts
from rmctl.store import nodes, resources
from rmctl.store.capacity import ledger
from tests.fixtures.api_servers import api_with_pool  # noqa: F401
from tests.support.builders import a_job_spec
from tests.support.html_pages import HTML, Page, see
from tests.support.http_serving import API, TOKEN, USER, ApiServer, a_document, serving


def put_node(served: ApiServer) -> None:
    def write(tx: Any) -> None:
        resources.create(tx, Ref("node", "node-a"), {"pool": "local"})
        nodes.put_facts(tx, NodeFacts("node-a", "b", Inventory(4000, 4), tx.now, connected=True))
        ledger.set_capacity(tx, "node-a", "local", {"vcpu": (4000, 3000), "memory": (1024, 1024)})

    served.store.write(write)


def login_url(served: ApiServer, path: str = "/ui") -> str:
    issued = served.client.post(f"{API}/tokens/pages", json={}).json()
    return f"http://127.0.0.1:{served.port}{path}?token={issued['token']}"


def test_the_overview_shows_a_summary_and_links_to_every_kind(served):
    assert "There are no resources yet." not in see(served, "/ui").text
    put_node(served)
    served.apply(a_document(), a_document(name="a-first"))
    page = see(served, "/ui")
    assert "No jobs are running." in page.text
    assert "bundle/a-first, bundle/ch-1, node/node-a and 1 more are being updated." in page.text
    assert {"/ui/pools", "/ui/nodes", "/ui/bundles", "/ui/pool/local"} <= set(page.links)
    assert all(link.startswith(("/", "#")) or not link for link in page.links), "the page has an external link"


def test_a_resource_page_shows_everything_recorded_about_it(served):
    served.apply(a_document(labels={"app": "tv"}))
    page = see(served, "/ui/bundle/ch-1")
    assert "bundle/ch-1 has not been reconciled since its last change." in page.text
    for title in ("Conditions", "Events", "Spec", "Status", "Metadata"):
        assert title in page.text
    assert '"pool": "local"' in page.text
    assert ["AuditAppended", f"{USER} created generation 1"] in [row[1:] for row in page.cells]


def test_a_job_page_shows_where_it_ran_and_links_to_each_log(served):
    def write(tx: Any) -> None:
        job = resources.create(tx, Ref("job", "ch-1.primary.web", "default"), a_job_spec(bundle="ch-1"))
        ended = Instance(
            job.uid, "i-1", "primary", "node-a", 1, "exited", code=2, started_at=tx.now - 90, at=tx.now - 30
        )
        nodes.put_instance(tx, ended)
        nodes.put_instance(tx, Instance(job.uid, "i-2", "primary", "node-b", 2, "ready", started_at=tx.now - 20))

    served.store.write(write)
    page = see(served, "/ui/job/ch-1.primary.web")
    attempts = [(row[0], row[1], row[3], row[5]) for row in page.cells if row[0].startswith("Attempt ")]
    assert attempts == [("Attempt 2", "node-b", "20s", "ready"), ("Attempt 1", "node-a", "1m", "exit 2")]
    assert "/ui/job/ch-1.primary.web/log?attempt=1" in page.links


def test_an_unknown_resource_or_kind_gets_a_404_page(served):
    assert 'bundle "nowhere" not found' in see(served, "/ui/bundle/nowhere", 404).text
    assert 'unknown kind "bundel"' in see(served, "/ui/bundel/x", 404).text


def test_every_page_is_also_available_as_json(served):
    served.apply(a_document())
    overview = served.client.get("/ui").json()
    assert (overview["kind"], [entry["name"] for entry in overview["entries"]]) == (
        "Overview",
        ["pool/local", "bundle/ch-1"],
    )
    detail = served.client.get("/ui/bundle/ch-1", headers={"Accept": "application/json"}).json()
    assert (detail["kind"], detail["document"]["metadata"]["name"]) == ("Detail", "ch-1")
    missing = served.client.get("/ui/bundle/nowhere")
    assert (missing.status_code, missing.json()["reason"]) == (404, "NotFound")


def test_hostile_strings_are_escaped(served):
    text = "<script>alert(1)</script> \u202egnp \x1b[31m"
    served.apply(a_document(annotations={"note": text}, spec={**a_document()["spec"]}))
    response = served.client.get("/ui/bundle/ch-1", headers=HTML)
    assert "<script>alert" not in response.text
    assert Page(response.text).wrong == []
    assert not {"\x1b", "\u202e"} & set(response.text)
    assert "\\u202egnp" in response.text


def test_pages_have_strict_security_headers(served):
    for path in ("/ui", "/ui/static/style.css", "/ui/static/live.js", "/ui/bundle/nowhere"):
        headers = served.client.get(path, headers=HTML).headers
        policy = headers["content-security-policy"]
        assert policy.startswith("default-src 'none'; style-src 'self'; script-src 'self'")
        assert "unsafe" not in policy
        assert "frame-ancestors 'none'" in policy
        assert (headers["x-content-type-options"], headers["referrer-policy"]) == ("nosniff", "no-referrer")
        assert headers["cache-control"] == "no-store"
    assert served.client.get("/ui/static/..%2f..%2fdoor.py").status_code == 404
    assert served.client.get("/ui/static/layout.html").status_code == 404


def test_a_login_url_works_once_and_sets_a_read_only_cookie(served):
    address = login_url(served, "/ui/pool/local")
    base = f"http://127.0.0.1:{served.port}"
    with httpx2.Client(headers=HTML) as browser:
        first = browser.get(address)
        assert (first.status_code, first.headers["location"]) == (303, "/ui/pool/local")
        cookie = first.headers["set-cookie"]
        assert {"HttpOnly", "Path=/ui", "SameSite=strict"} <= set(cookie.split("; "))
        assert browser.get(f"{base}/ui/pool/local").status_code == 200
        assert browser.get(address).status_code == 303  # the browser already has a cookie
        assert browser.post(f"{base}/ui").status_code == 403
        secret = cookie.partition("=")[2].partition(";")[0]
        for path in (f"{API}/pools", f"{API}/server/stop", "/metrics"):
            sent = {"Cookie": f"rmctl-page-{served.port}={secret}", "Authorization": f"Bearer {secret}"}
            assert httpx2.get(f"{base}{path}", headers=sent).status_code == 401
    reused = httpx2.get(address, headers=HTML)
    assert (reused.status_code, "has already been used" in reused.text) == (401, True)
    assert Page(reused.text).wrong == []


def test_an_unauthenticated_request_gets_login_instructions(served):
    response = httpx2.get(f"http://127.0.0.1:{served.port}/ui", headers=HTML)
    assert (response.status_code, "rmctl open" in response.text) == (401, True)
    assert httpx2.get(f"http://127.0.0.1:{served.port}/ui/static/style.css").status_code == 200
    assert httpx2.get(f"http://127.0.0.1:{served.port}/ui", headers={"Authorization": f"Bearer {TOKEN}"}).is_success


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({"Host": "127.0.0.1:9"}, 200),
        ({"Host": "localhost"}, 200),
        ({"Host": "[::1]:9"}, 200),
        ({"Host": "rebound.example"}, 403),
        ({"Host": "127.0.0.1.rebound.example:9"}, 403),
        ({"Host": "manager.example:9"}, 200),
        ({"Host": "localhost", "Origin": "http://localhost"}, 200),
        ({"Host": "localhost", "Origin": "http://localhost:8"}, 403),
        ({"Host": "localhost", "Origin": "null"}, 403),
    ],
)
def test_pages_reject_foreign_host_and_origin_headers(headers, code):
    with serving(hosts=("manager.example",)) as served:
        sent = {**headers, "Authorization": f"Bearer {TOKEN}"}
        response = httpx2.get(f"http://127.0.0.1:{served.port}/ui", headers=sent)
        assert response.status_code == code
        again = httpx2.get(f"http://127.0.0.1:{served.port}/ui?token=x", headers=headers)
        assert again.status_code == (403 if code == 403 else 401)


def test_requests_proxied_to_the_socket_must_authenticate(served):
    """A proxied request does not inherit the identity of the user who runs the proxy."""
    proxied = {"Rmctl-Door": "listener", "Host": "127.0.0.1:5"}
    assert served.client.get("/ui", headers=proxied).status_code == 401
    assert served.client.get(f"{API}/bundles", headers=proxied).status_code == 401
    assert served.client.get(f"{API}/bundles").status_code == 200


@pytest.mark.parametrize(
    ("amounts", "parts"),
    [
        ((4, 4, 1), (Segment("claimed", 0.0, 60.0), Segment("free", 60.0, 180.0))),
        ((4, 3, 1), (Segment("claimed", 0.0, 60.0), Segment("free", 60.0, 120.0), Segment("kept", 180.0, 60.0))),
        ((4, 4, 4), (Segment("claimed", 0.0, 240.0),)),
        ((4, 2, 3), (Segment("claimed", 0.0, 180.0), Segment("kept", 180.0, 60.0))),
        ((2, 2, 3), (Segment("claimed", 0.0, 240.0),)),
        ((0, 0, 0), (Segment("kept", 0.0, 240.0),)),
    ],
)
def test_a_capacity_bars_parts_fill_its_width(amounts, parts):
    drawn = bar(*amounts, "x")
    assert drawn.parts == parts
    assert sum(part.width for part in drawn.parts) == drawn.width


def test_a_list_can_be_filtered_by_project(served):
    served.apply(a_document(), a_document(name="elsewhere", project="blue"))
    blue = see(served, "/ui/bundles?project=blue")
    assert (len(blue.cells), "/ui/bundle/elsewhere?project=blue" in blue.links) == (2, True)
    assert len(see(served, "/ui/bundles").cells) == 3
    assert "bundle/elsewhere" in see(served, "/ui/bundle/elsewhere?project=blue").text
    assert [entry["name"] for entry in served.client.get("/ui?project=blue").json()["entries"]] == [
        "pool/local",
        "bundle/elsewhere",
    ]
    assert served.client.get("/ui", params={"project": "A b"}).status_code == 400


@pytest.mark.parametrize("body", [[], {"x": 1}, {"ttlSeconds": 0}, {"ttlSeconds": "1"}, {"ttlSeconds": 10**9}])
def test_invalid_page_token_requests_are_rejected(served, body):
    assert served.client.post(f"{API}/tokens/pages", json=body).status_code == 400
