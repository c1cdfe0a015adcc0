"""The HTTP API apart from resources: health, discovery, tokens, metrics, tables, core nodes and authentication."""

from __future__ import annotations

import asyncio
import base64
import json

import httpx2
import pytest
from structlog.testing import capture_logs

from rmctl.api.http.services import Caller
from rmctl.resources.conditions import condition
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.event import Event
from rmctl.resources.version import VERSION
from rmctl.store import effects, events, nodes, queue, resources
from rmctl.store.auth import node_credentials
from rmctl.store.capacity import ledger
from tests.fixtures.api_servers import api_with_pool  # noqa: F401
from tests.support.http_serving import API, TOKEN, a_document, serving
from tests.support.queue_keys import lease_ready

METRIC = "rm_queue_oldest_due_seconds "

TABLE = (
    "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json"
)


def put_node(served, name="node-a", **spec):
    """Creates a node with a connected agent."""

    def write(tx):
        resources.create(tx, Ref("node", name), {"pool": "local", **spec}, labels={"rmctl/cap.nvenc": "*"})
        nodes.put_facts(tx, NodeFacts(name, "b", Inventory(4000, 4, agent_version="0.1.0"), tx.now, connected=True))

    served.store.write(write)


def test_health_and_readiness():
    ready = [False]
    with serving(ready=lambda: ready[0]) as served:
        assert served.client.get("/healthz").text == "ok"
        assert served.client.get("/readyz").status_code == 503
        ready[0] = True
        assert served.client.get("/readyz").text == "ok"


def test_every_response_has_the_version_header(served):
    assert served.client.get("/healthz").headers["rmctl-version"] == VERSION
    assert served.client.get("/nowhere").headers["rmctl-version"] == VERSION
    assert served.client.get("/version").json()["rmctl"] == VERSION


def test_an_unexpected_error_is_counted_logged_once_and_has_the_version_header():
    failures = [KeyError("a fault of the server")]

    def ready() -> bool:
        if failures:
            raise failures.pop()
        return True

    with serving(ready=ready) as served, capture_logs() as logged:
        response = served.client.get("/readyz")
        assert (response.status_code, response.json()["reason"], response.headers["rmctl-version"]) == (
            500,
            "InternalError",
            VERSION,
        )
        assert served.client.get("/readyz").status_code == 200
        assert 'rm_http_requests_total{code="500",method="GET"} 1.0' in served.client.get("/metrics").text
    assert [(entry["event"], entry["path"], entry["exc_info"]) for entry in logged] == [
        ("request failed", "/readyz", True)
    ]


def test_a_client_disconnect_mid_request_is_not_an_error(served):
    sent = []

    async def receive():
        return {"type": "http.disconnect"}

    async def send(message):
        sent.append(message)

    path = f"{API}/batch"
    scope = {
        "type": "http",
        "method": "POST",
        "path": path,
        "raw_path": path.encode(),
        "headers": [],
        "query_string": b"",
    }
    with capture_logs() as logged:
        asyncio.run(served.app(scope, receive, send))
    assert (sent, logged) == ([], [])


def test_a_tcp_listener_requires_a_token():
    with serving(tokens={TOKEN: Caller("ana")}) as served:
        base = f"http://127.0.0.1:{served.port}"
        path = f"{base}{API}/bundles"
        basic = base64.b64encode(f"rmctl:{TOKEN}".encode()).decode()
        codes = [
            httpx2.get(path).status_code,
            httpx2.get(path, headers={"Authorization": "Bearer wrong"}).status_code,
            httpx2.get(path, headers={"Authorization": "Basic not-base64"}).status_code,
            httpx2.get(path, headers={"Authorization": f"Bearer {TOKEN}"}).status_code,
            httpx2.get(path, headers={"Authorization": f"Basic {basic}"}).status_code,
            httpx2.get(f"{base}/healthz").status_code,
        ]
        assert codes == [401, 401, 401, 200, 200, 200]
        status = httpx2.get(path).json()
        assert (status["reason"], status["message"]) == ("Unauthorized", "a valid token is required")


def test_clients_discover_the_kinds(served):
    groups = served.client.get("/apis").json()["groups"]
    assert [(group["name"], group["preferredVersion"]["groupVersion"]) for group in groups] == [("rmctl", "rmctl/v1")]
    listed = served.client.get(API).json()["resources"]
    assert {(resource["name"], resource["kind"], resource["namespaced"]) for resource in listed} >= {
        ("bundles", "bundle", True),
        ("pools", "pool", False),
    }
    assert [resource["name"] for resource in served.client.get("/api/v1").json()["resources"]] == [
        "events",
        "nodes",
        "services",
    ]


def test_openapi_has_the_fields_that_kubectl_requires(served):
    index = served.client.get("/openapi/v3").json()["paths"]
    document = served.client.get(index["apis/rmctl/v1"]["serverRelativeURL"]).json()
    patch = document["paths"]["/apis/rmctl/v1/namespaces/{namespace}/bundles/{name}"]["patch"]
    assert patch["x-kubernetes-group-version-kind"] == {"group": "rmctl", "version": "v1", "kind": "bundle"}
    assert {"fieldValidation", "dryRun", "fieldManager"} <= {parameter["name"] for parameter in patch["parameters"]}
    spec = document["components"]["schemas"]["rmctl.v1.bundle.spec"]
    assert (spec["required"], spec["properties"]["priority"]["maximum"]) == (["jobs"], 1000)


def test_kubectl_gets_tables(served):
    served.apply(a_document(), a_document(name="ch-2"))
    table = served.client.get(f"{API}/namespaces/default/bundles", headers={"Accept": TABLE}).json()
    assert [column["name"] for column in table["columnDefinitions"]] == [
        "Name",
        "Ready",
        "Reason",
        "Age",
        "Where",
        "Detail",
    ]
    assert [(row["cells"][0], row["cells"][1], row["cells"][4]) for row in table["rows"]] == [
        ("ch-1", "Unknown", "local"),
        ("ch-2", "Unknown", "local"),
    ]
    assert table["rows"][0]["object"]["kind"] == "PartialObjectMetadata"
    whole = served.client.get(
        f"{API}/namespaces/default/bundles/ch-1", headers={"Accept": TABLE}, params={"includeObject": "Object"}
    ).json()
    assert whole["rows"][0]["object"]["kind"] == "bundle"


def test_node_status_includes_agent_reported_facts(served):
    put_node(served)
    status = served.get("nodes/node-a")["status"]
    assert (status["agentVersion"], status["lastHeartbeat"].endswith("Z")) == ("0.1.0", True)
    assert served.get("nodes")["items"][0]["status"]["agentVersion"] == "0.1.0"


def test_kubectl_cordons_core_nodes(served):
    put_node(served)
    node = served.client.get("/api/v1/nodes/node-a").json()
    assert (node["kind"], node["spec"], node["status"]["nodeInfo"]["kubeletVersion"]) == ("Node", {}, "0.1.0")
    headers = {"Content-Type": "application/strategic-merge-patch+json", "User-Agent": "kubectl/v1.32"}
    cordoned = served.client.patch(
        "/api/v1/nodes/node-a", json={"spec": {"unschedulable": True}}, headers=headers
    ).json()
    assert (cordoned["spec"], served.get("nodes/node-a")["spec"]) == (
        {"unschedulable": True},
        {"pool": "local", "cordoned": True},
    )
    table = served.client.get("/api/v1/nodes", headers={"Accept": TABLE}).json()
    assert table["rows"][0]["cells"][1] == "Unknown,SchedulingDisabled"
    uncordoned = served.client.patch(
        "/api/v1/nodes/node-a", json={"spec": {"unschedulable": None}}, headers=headers
    ).json()
    assert (uncordoned["spec"], served.get("nodes/node-a")["spec"]) == ({}, {"pool": "local"})
    rejected = served.client.patch("/api/v1/nodes/node-a", json={"spec": {"taints": []}}, headers=headers)
    assert rejected.status_code == 422


def test_a_node_has_the_same_cells_in_get_list_and_watch(served):
    served.put_pool("gpus")
    put_node(served, pool="gpus")
    headers = {"Accept": TABLE}
    tables = [served.client.get(f"{API}/{path}", headers=headers).json() for path in ("nodes", "nodes/node-a")]
    query = {"watch": "1", "timeoutSeconds": "1"}
    watched = served.client.get(f"{API}/nodes", headers=headers, params=query).text.splitlines()[0]
    locations = [table["rows"][0]["cells"][4] for table in (*tables, json.loads(watched)["object"])]
    assert locations == ["local"] * 3  # the tier, not the pool


def test_a_core_node_has_the_facts_that_client_libraries_require(served):
    """These are the required fields of NodeSystemInfo in the Kubernetes OpenAPI document."""
    put_node(served)
    facts = served.client.get("/api/v1/nodes/node-a").json()["status"]["nodeInfo"]
    required = """machineID systemUUID bootID kernelVersion osImage containerRuntimeVersion kubeletVersion
        kubeProxyVersion operatingSystem architecture"""
    assert {name for name in required.split() if isinstance(facts.get(name), str)} == set(required.split())


@pytest.mark.parametrize(("accept", "kind"), [("application/json", "Node"), (TABLE, "Table")])
def test_core_nodes_are_watched(served, accept, kind):
    put_node(served)
    query = {"watch": "1", "sendInitialEvents": "true", "allowWatchBookmarks": "true"}
    with served.client.stream("GET", "/api/v1/nodes", params=query, headers={"Accept": accept}) as response:
        lines = (json.loads(line) for line in response.iter_lines())
        events = [next(lines), next(lines)]
        served.patch("nodes/node-a", {"spec": {"cordoned": True}})
        events.append(next(lines))
    assert [(event["type"], event["object"]["kind"]) for event in events] == [
        ("ADDED", kind),
        ("BOOKMARK", kind),
        ("MODIFIED", kind),
    ]
    last = events[-1]["object"]
    cordoned = last["rows"][0]["cells"][1] if kind == "Table" else last["spec"]
    assert cordoned == ("Unknown,SchedulingDisabled" if kind == "Table" else {"unschedulable": True})


def test_services_cannot_be_watched(served):
    response = served.client.get("/api/v1/services", params={"watch": "1"})
    assert (response.status_code, response.json()["message"]) == (
        405,
        "services cannot be watched: rmctl has no services",
    )


def test_listing_pods_fails_so_that_kubectl_drain_cannot_report_success(served):
    response = served.client.get("/api/v1/pods", params={"fieldSelector": "spec.nodeName=node-a"})
    assert response.status_code == 405
    assert response.json()["message"].startswith("rmctl has no pods; use rmctl ")
    assert "kubectl describe nodes.rmctl NODE" in response.json()["message"]  # `kubectl describe node` lists pods too


@pytest.mark.req("B50")
def test_a_nodes_pool_is_immutable_and_an_update_keeps_system_labels(served):
    put_node(served)
    served.put_pool("other")
    rejected = served.apply(a_document("node", "node-a", {"pool": "other"}))
    assert rejected.json()["details"]["causes"][0]["message"] == "field is immutable"
    served.client.put(f"{API}/nodes/node-a", json=a_document("node", "node-a", {"pool": "local"}, labels={"a": "b"}))
    assert served.get("nodes/node-a")["metadata"]["labels"] == {"rmctl/cap.nvenc": "*", "a": "b"}


def test_a_node_with_allocations_cannot_be_deleted(served):
    from rmctl.resources.records.allocation import Allocation

    put_node(served)
    owner = Ref("job", "ch-1.primary.web", "default")

    def allocate(tx):
        ledger.set_capacity(tx, "node-a", "local", {"vcpu": (4000, 4000)})
        ledger.reserve(tx, Allocation("a", "u", owner, "i", "local", "node-a", 1000))

    served.store.write(allocate)
    response = served.client.delete(f"{API}/nodes/node-a")
    assert (response.status_code, response.json()["message"]) == (
        409,
        'node "node-a": is in use by job/ch-1/primary/web',
    )
    assert response.json()["details"]["hint"] == "rmctl drain node-a"

    def go_silent(tx):
        node = resources.get(tx, Ref("node", "node-a"))
        resources.replace_status(tx, node, node.status.model_copy(update={"phase": "silent"}))

    served.store.write(go_silent)
    hint = served.client.delete(f"{API}/nodes/node-a").json()["details"]["hint"]
    assert hint == "rmctl node lost node-a   # if it will not come back"


def test_a_join_token_is_returned_on_creation(served):
    response = served.client.post(f"{API}/tokens", json={"node": "mybox", "pool": "local", "labels": {"rack": "7"}})
    raw = response.json()["token"]
    with served.store.read() as tx:
        token = node_credentials.join_token(tx, raw)
    assert (response.status_code, token) == (201, node_credentials.JoinToken("mybox", "local", {"rack": "7"}))


def test_a_join_token_response_reports_whether_the_node_exists(served):
    served.store.write(lambda tx: resources.create(tx, Ref("node", "standing"), {"pool": "local"}))
    responses = [served.client.post(f"{API}/tokens", json={"node": name}).json() for name in ("standing", "new")]
    assert [response["nodeExists"] for response in responses] == [True, False]


@pytest.mark.parametrize(
    ("body", "field", "message"),
    [
        ({}, "node", "required"),
        (
            {"node": "A b"},
            "node",
            "expected lower-case letters, digits and hyphens, starting and ending with a letter or digit",
        ),
        ({"node": "a", "pool": "nowhere"}, "pool", 'pool "nowhere" not found'),
        ({"node": "a", "ttlSeconds": 0}, "ttlSeconds", "expected a number greater than 0 and at most 604800"),
        (
            {"node": "a", "labels": {"rmctl/x": "y"}},
            "labels.rmctl/x",
            "the rmctl/ prefix is reserved for system labels",
        ),
    ],
)
def test_invalid_join_token_requests_are_rejected(served, body, field, message):
    response = served.client.post(f"{API}/tokens", json=body)
    assert response.status_code == 422
    assert [(c["field"], c["message"]) for c in response.json()["details"]["causes"]] == [(field, message)]


def test_the_server_reports_its_status_and_stops_on_request(served):
    about = served.get("server")
    assert (about["version"], about["ready"], about["pid"] > 0) == (VERSION, True, True)
    assert served.client.post(f"{API}/server/stop").status_code == 202
    assert served.stopped.is_set()


def test_effects_and_queue_are_shown(served):
    served.apply(a_document())

    def record_effect(tx):
        bundle = resources.get(tx, Ref("bundle", "ch-1", "default"))
        effects.record(tx, bundle, Effect("StartJob", "start/1/1", "agents", {"secret": "s3cret"}, "node-a"))
        return bundle.uid

    uid = served.store.write(record_effect)
    response = served.client.get(f"{API}/effects", params={"uid": uid})
    effect = response.json()["items"][0]
    assert (effect["owner"]["name"], effect["key"], effect["state"], effect["attempts"]) == (
        "ch-1",
        "start/1/1",
        "pending",
        0,
    )
    assert "s3cret" not in response.text
    keys = {(row["kind"], row["name"], row["claimed"]) for row in served.get("queue")["items"]}
    assert keys == {("pool", "local", False), ("bundle", "ch-1", False)}


def test_metrics_are_labelled_by_kind_never_by_name(served):
    served.apply(a_document())
    text = served.client.get("/metrics").text
    assert "rm_queue_depth 2.0" in text
    assert 'rm_http_requests_total{code="200",method="POST"} 1.0' in text
    assert "ch-1" not in text
    assert 'rm_pool_nodes{pool="local"} 0.0' in text
    for name in ("placements_attempted", "placements_dispatch_failed", "jobs_rejected", "bundles_broken"):
        assert f"rm_{name}_total 0.0" in text


@pytest.mark.req("T27")
def test_the_age_of_the_oldest_ready_key_is_a_metric(served):
    """A claimed key still counts. A key whose delay has not expired does not."""

    def fill_queue(tx):
        for row in queue.list_all(tx):
            queue.remove(tx, Ref(row.kind, row.name, row.project))
        queue.enqueue(tx, Ref("pool", "later"), tx.now + 3600.0)
        queue.enqueue(tx, Ref("pool", "late"), tx.now - 3600.0)

    def oldest_age():
        (line,) = [sample for sample in served.client.get("/metrics").text.splitlines() if sample.startswith(METRIC)]
        return float(line.split()[1])

    served.store.write(fill_queue)
    assert oldest_age() >= 3600.0
    served.store.write(lease_ready)
    assert oldest_age() >= 3600.0
    served.store.write(lambda tx: queue.remove(tx, Ref("pool", "late")))
    assert oldest_age() == 0.0


@pytest.mark.req("F342", "F345")
def test_broken_bundles_have_a_counter_and_a_gauge(served):
    served.apply(a_document())

    def set_ready(tx, reason):
        bundle = resources.get(tx, Ref("bundle", "ch-1", "default"))
        ready = condition("Ready", reason != "Broken", reason)
        resources.replace_status(tx, bundle, bundle.status.model_copy(update={"conditions": (ready,)}))
        if reason == "Broken":
            events.add(tx, bundle.ref, bundle.uid, Event("BundleBroken", "web: exit 1", "Warning"))

    def samples():
        lines = served.client.get("/metrics").text.splitlines()
        return [line.rpartition(" ")[2] for line in lines if line.startswith("rm_bundles_broken") or "Broken" in line]

    assert samples() == ["0.0"]
    with pytest.raises(ZeroDivisionError):
        served.store.write(lambda tx: (set_ready(tx, "Broken"), 1 / 0))
    for reason, expected in (("Broken", ["1.0", "1.0"]), ("AllRunning", ["1.0"]), ("Broken", ["1.0", "2.0"])):
        served.store.write(lambda tx, reason=reason: set_ready(tx, reason))
        assert samples() == expected


def test_a_plan_stores_nothing(served):
    before = served.get("server")["revision"]
    body = {"documents": [a_document()]}
    plan = served.client.post(f"{API}/plan", json=body).json()
    assert [(item["name"], item["outcome"], item["placements"]) for item in plan["items"]] == [("ch-1", "created", [])]
    assert served.get("server")["revision"] == before
    response = served.client.post(f"{API}/batch?admission=true", json=body)
    assert (response.status_code, response.json()["message"].partition(";")[0]) == (400, "admission: requires dryRun")


@pytest.mark.parametrize(
    ("content", "code", "message"),
    [
        (b'{"documents": [NaN]}', 400, "1:16: documents[0]: NaN is not valid JSON"),
        (b'{"documents": [], "documents": []}', 400, '1:19: documents: duplicate key "documents"'),
        (b"[" * 100_000, 400, "1:65: nested more than 64 levels deep"),
        (b"\xff", 400, "invalid UTF-8 at byte 0"),
        (b"[]", 400, "expected an object with documents, got a list"),
        (b'{"documents": []}', 400, "documents: expected a non-empty list of objects"),
        (b'{"documents": [1]}', 422, "expected an object, got 1"),
        (
            b'{"documents": [{}], "x": 1}',
            400,
            (
                "unknown field x; valid fields: documents, fieldManager, force, dryRun, project, undoOnFailure, "
                "secrets, prune"
            ),
        ),
    ],
)
def test_request_bodies_are_parsed_strictly(served, content, code, message):
    response = served.client.post(f"{API}/batch", content=content, headers={"Content-Type": "application/json"})
    assert (response.status_code, response.json()["message"]) == (code, message)


def test_unsupported_media_types_are_rejected(served):
    response = served.client.post(f"{API}/batch", content=b"x", headers={"Content-Type": "text/plain"})
    assert (response.status_code, response.json()["reason"]) == (415, "UnsupportedMediaType")
