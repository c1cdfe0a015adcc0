"""What HTTP has beside the resources: health, discovery, tokens, metrics, tables, core nodes, the door."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Iterator

import httpx
import pytest
from structlog.testing import capture_logs

from rmctl.api.http.services import Caller
from rmctl.resources.conditions import condition
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.event import Event
from rmctl.store import effects, events, nodes, queue, resources
from rmctl.store.auth import node_credentials
from rmctl.store.capacity import ledger
from tests.support.http_serving import API, TOKEN, Served, a_document, serving
from tests.support.queue_keys import lease_due

METRIC = "rm_queue_oldest_due_seconds "

TABLE = (
    "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json"
)


@pytest.fixture
def served() -> Iterator[Served]:
    with serving() as found:
        found.put_pool()
        yield found


def put_node(served, name="node-a", **spec):
    """A node whose agent has connected."""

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


def test_every_answer_names_the_version(served):
    assert served.client.get("/healthz").headers["rmctl-version"] == "0.1.0"
    assert served.client.get("/nowhere").headers["rmctl-version"] == "0.1.0"
    assert served.client.get("/version").json()["rmctl"] == "0.1.0"


def test_an_unexpected_error_is_counted_logged_once_and_names_the_version():
    failures = [KeyError("a fault of the server")]

    def ready() -> bool:
        if failures:
            raise failures.pop()
        return True

    with serving(ready=ready) as served, capture_logs() as logged:
        answer = served.client.get("/readyz")
        assert (answer.status_code, answer.json()["reason"], answer.headers["rmctl-version"]) == (
            500,
            "InternalError",
            "0.1.0",
        )
        assert served.client.get("/readyz").status_code == 200
        assert 'rm_http_requests_total{code="500",method="GET"} 1.0' in served.client.get("/metrics").text
    assert [(one["event"], one["path"], one["exc_info"]) for one in logged] == [("request failed", "/readyz", True)]


def test_a_client_that_hangs_up_in_its_request_is_no_error(served):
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


def test_a_listener_asks_for_a_token():
    with serving(tokens={TOKEN: Caller("ana")}) as served:
        base = f"http://127.0.0.1:{served.port}"
        path = f"{base}{API}/bundles"
        basic = base64.b64encode(f"rmctl:{TOKEN}".encode()).decode()
        codes = [
            httpx.get(path).status_code,
            httpx.get(path, headers={"Authorization": "Bearer wrong"}).status_code,
            httpx.get(path, headers={"Authorization": "Basic not-base64"}).status_code,
            httpx.get(path, headers={"Authorization": f"Bearer {TOKEN}"}).status_code,
            httpx.get(path, headers={"Authorization": f"Basic {basic}"}).status_code,
            httpx.get(f"{base}/healthz").status_code,
        ]
        assert codes == [401, 401, 401, 200, 200, 200]
        told = httpx.get(path).json()
        assert (told["reason"], told["message"]) == ("Unauthorized", "a valid token is required")


def test_clients_discover_the_kinds(served):
    groups = served.client.get("/apis").json()["groups"]
    assert [(group["name"], group["preferredVersion"]["groupVersion"]) for group in groups] == [("rmctl", "rmctl/v1")]
    listed = served.client.get(API).json()["resources"]
    assert {(one["name"], one["kind"], one["namespaced"]) for one in listed} >= {
        ("bundles", "bundle", True),
        ("pools", "pool", False),
    }
    assert [one["name"] for one in served.client.get("/api/v1").json()["resources"]] == ["events", "nodes", "services"]


def test_openapi_has_what_kubectl_looks_for(served):
    index = served.client.get("/openapi/v3").json()["paths"]
    document = served.client.get(index["apis/rmctl/v1"]["serverRelativeURL"]).json()
    patch = document["paths"]["/apis/rmctl/v1/namespaces/{namespace}/bundles/{name}"]["patch"]
    assert patch["x-kubernetes-group-version-kind"] == {"group": "rmctl", "version": "v1", "kind": "bundle"}
    assert {"fieldValidation", "dryRun", "fieldManager"} <= {one["name"] for one in patch["parameters"]}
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


def test_nodes_show_what_their_agents_told(served):
    put_node(served)
    status = served.get("nodes/node-a")["status"]
    assert (status["agentVersion"], status["lastHeartbeat"].endswith("Z")) == ("0.1.0", True)
    assert served.get("nodes")["items"][0]["status"]["agentVersion"] == "0.1.0"


def test_kubectl_cordons_core_nodes(served):
    put_node(served)
    node = served.client.get("/api/v1/nodes/node-a").json()
    assert (node["kind"], node["spec"], node["status"]["nodeInfo"]["kubeletVersion"]) == ("Node", {}, "0.1.0")
    headers = {"Content-Type": "application/strategic-merge-patch+json", "User-Agent": "kubectl/v1.32"}
    on = served.client.patch("/api/v1/nodes/node-a", json={"spec": {"unschedulable": True}}, headers=headers).json()
    assert (on["spec"], served.get("nodes/node-a")["spec"]) == (
        {"unschedulable": True},
        {"pool": "local", "cordoned": True},
    )
    table = served.client.get("/api/v1/nodes", headers={"Accept": TABLE}).json()
    assert table["rows"][0]["cells"][1] == "Unknown,SchedulingDisabled"
    off = served.client.patch("/api/v1/nodes/node-a", json={"spec": {"unschedulable": None}}, headers=headers).json()
    assert (off["spec"], served.get("nodes/node-a")["spec"]) == ({}, {"pool": "local"})
    refused = served.client.patch("/api/v1/nodes/node-a", json={"spec": {"taints": []}}, headers=headers)
    assert refused.status_code == 422


def test_a_node_has_the_same_cells_alone_in_a_list_and_in_a_watch(served):
    served.put_pool("gpus")
    put_node(served, pool="gpus")
    headers = {"Accept": TABLE}
    found = [served.client.get(f"{API}/{path}", headers=headers).json() for path in ("nodes", "nodes/node-a")]
    query = {"watch": "1", "timeoutSeconds": "1"}
    watched = served.client.get(f"{API}/nodes", headers=headers, params=query).text.splitlines()[0]
    places = [table["rows"][0]["cells"][4] for table in (*found, json.loads(watched)["object"])]
    assert places == ["local"] * 3  # the tier, not the pool


def test_a_core_node_has_the_facts_that_client_libraries_require(served):
    """Those that Kubernetes' OpenAPI document calls required in NodeSystemInfo."""
    put_node(served)
    facts = served.client.get("/api/v1/nodes/node-a").json()["status"]["nodeInfo"]
    required = """machineID systemUUID bootID kernelVersion osImage containerRuntimeVersion kubeletVersion
        kubeProxyVersion operatingSystem architecture"""
    assert {name for name in required.split() if isinstance(facts.get(name), str)} == set(required.split())


@pytest.mark.parametrize(("accept", "kind"), [("application/json", "Node"), (TABLE, "Table")])
def test_core_nodes_are_watched(served, accept, kind):
    put_node(served)
    query = {"watch": "1", "sendInitialEvents": "true", "allowWatchBookmarks": "true"}
    with served.client.stream("GET", "/api/v1/nodes", params=query, headers={"Accept": accept}) as answer:
        lines = (json.loads(line) for line in answer.iter_lines())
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
    answer = served.client.get("/api/v1/services", params={"watch": "1"})
    assert (answer.status_code, answer.json()["message"]) == (405, "services cannot be watched: there are none")


def test_pods_are_refused_so_that_a_drain_does_not_pretend(served):
    answer = served.client.get("/api/v1/pods", params={"fieldSelector": "spec.nodeName=node-a"})
    assert answer.status_code == 405
    assert answer.json()["message"].startswith("use rmctl ")
    assert "kubectl describe nodes.rmctl NODE" in answer.json()["message"]  # `kubectl describe node` asks for pods too


@pytest.mark.req("B50")
def test_the_pool_of_a_node_is_immutable_and_an_apply_keeps_the_systems_labels(served):
    put_node(served)
    served.put_pool("other")
    refused = served.apply(a_document("node", "node-a", {"pool": "other"}))
    assert refused.json()["details"]["causes"][0]["message"] == "field is immutable"
    served.client.put(f"{API}/nodes/node-a", json=a_document("node", "node-a", {"pool": "local"}, labels={"a": "b"}))
    assert served.get("nodes/node-a")["metadata"]["labels"] == {"rmctl/cap.nvenc": "*", "a": "b"}


def test_a_node_that_holds_room_is_not_deleted(served):
    from rmctl.resources.records.allocation import Allocation

    put_node(served)
    owner = Ref("job", "ch-1.primary.web", "default")

    def hold(tx):
        ledger.set_room(tx, "node-a", "local", {"vcpu": (4000, 4000)})
        ledger.reserve(tx, Allocation("a", "u", owner, "i", "local", "node-a", 1000))

    served.store.write(hold)
    answer = served.client.delete(f"{API}/nodes/node-a")
    assert (answer.status_code, answer.json()["message"]) == (409, 'node "node-a": is in use by job/ch-1/primary/web')
    assert answer.json()["details"]["hint"] == "rmctl drain node-a"


def test_join_tokens_are_told_once(served):
    answer = served.client.post(f"{API}/tokens", json={"node": "mybox", "pool": "local", "labels": {"rack": "7"}})
    raw = answer.json()["token"]
    with served.store.read() as tx:
        token = node_credentials.join_token(tx, raw)
    assert (answer.status_code, token) == (201, node_credentials.JoinToken("mybox", "local", {"rack": "7"}))


def test_a_join_token_says_whether_its_node_exists(served):
    served.store.write(lambda tx: resources.create(tx, Ref("node", "standing"), {"pool": "local"}))
    answers = [served.client.post(f"{API}/tokens", json={"node": name}).json() for name in ("standing", "new")]
    assert [answer["nodeExists"] for answer in answers] == [True, False]


@pytest.mark.parametrize(
    ("body", "field", "message"),
    [
        ({}, "node", "required"),
        (
            {"node": "A b"},
            "node",
            "expected lower-case letters, digits and hyphens, with a letter or digit at both ends",
        ),
        ({"node": "a", "pool": "nowhere"}, "pool", 'no pool "nowhere"'),
        ({"node": "a", "ttlSeconds": 0}, "ttlSeconds", "expected a number above 0 and up to 604800"),
        ({"node": "a", "labels": {"rmctl/x": "y"}}, "labels.rmctl/x", "labels that start with rmctl/ are the system's"),
    ],
)
def test_bad_token_requests_are_refused(served, body, field, message):
    answer = served.client.post(f"{API}/tokens", json=body)
    assert answer.status_code == 422
    assert [(c["field"], c["message"]) for c in answer.json()["details"]["causes"]] == [(field, message)]


def test_the_server_tells_about_itself_and_stops_when_asked(served):
    about = served.get("server")
    assert (about["version"], about["ready"], about["pid"] > 0) == ("0.1.0", True, True)
    assert served.client.post(f"{API}/server/stop").status_code == 202
    assert served.stopped.is_set()


def test_effects_and_queue_are_shown(served):
    served.apply(a_document())

    def want(tx):
        bundle = resources.get(tx, Ref("bundle", "ch-1", "default"))
        effects.record(tx, bundle, Effect("StartJob", "start/1/1", "agents", {"secret": "s3cret"}, "node-a"))
        return bundle.uid

    uid = served.store.write(want)
    answer = served.client.get(f"{API}/effects", params={"uid": uid})
    effect = answer.json()["items"][0]
    assert (effect["owner"]["name"], effect["key"], effect["state"], effect["attempts"]) == (
        "ch-1",
        "start/1/1",
        "pending",
        0,
    )
    assert "s3cret" not in answer.text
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
def test_how_long_the_key_waits_that_is_due_longest_is_a_metric(served):
    """Also once a worker has it; a key that is due later waits for nothing yet."""

    def wait(tx):
        for row in queue.list_all(tx):
            queue.remove(tx, Ref(row.kind, row.name, row.project))
        queue.enqueue(tx, Ref("pool", "later"), tx.now + 3600.0)
        queue.enqueue(tx, Ref("pool", "late"), tx.now - 3600.0)

    def told():
        (line,) = [one for one in served.client.get("/metrics").text.splitlines() if one.startswith(METRIC)]
        return float(line.split()[1])

    served.store.write(wait)
    assert told() >= 3600.0
    served.store.write(lease_due)
    assert told() >= 3600.0
    served.store.write(lambda tx: queue.remove(tx, Ref("pool", "late")))
    assert told() == 0.0


@pytest.mark.req("F342", "F345")
def test_broken_bundles_are_counted_since_the_start_beside_those_that_are_broken_now(served):
    served.apply(a_document())

    def judge(tx, reason):
        bundle = resources.get(tx, Ref("bundle", "ch-1", "default"))
        ready = condition("Ready", reason != "Broken", reason)
        resources.replace_status(tx, bundle, bundle.status.model_copy(update={"conditions": (ready,)}))
        if reason == "Broken":
            events.add(tx, bundle.ref, bundle.uid, Event("BundleBroken", "web: exit 1", "Warning"))

    def counted():
        lines = served.client.get("/metrics").text.splitlines()
        return [line.rpartition(" ")[2] for line in lines if line.startswith("rm_bundles_broken") or "Broken" in line]

    assert counted() == ["0.0"]
    with pytest.raises(ZeroDivisionError):
        served.store.write(lambda tx: (judge(tx, "Broken"), 1 / 0))
    for reason, now in (("Broken", ["1.0", "1.0"]), ("AllRunning", ["1.0"]), ("Broken", ["1.0", "2.0"])):
        served.store.write(lambda tx, reason=reason: judge(tx, reason))
        assert counted() == now


def test_a_plan_stores_nothing(served):
    before = served.get("server")["revision"]
    body = {"documents": [a_document()]}
    plan = served.client.post(f"{API}/plan", json=body).json()
    assert [(item["name"], item["outcome"], item["placements"]) for item in plan["items"]] == [("ch-1", "created", [])]
    assert served.get("server")["revision"] == before
    stores = served.client.post(f"{API}/batch?admission=true", json=body)
    assert (stores.status_code, stores.json()["message"].partition(";")[0]) == (400, "admission: requires dryRun")


@pytest.mark.parametrize(
    ("content", "code", "message"),
    [
        (b'{"documents": [NaN]}', 400, "1:16: documents[0]: NaN is not JSON"),
        (b'{"documents": [], "documents": []}', 400, '1:19: documents: duplicate key "documents"'),
        (b"[" * 100_000, 400, "1:65: nesting deeper than 64"),
        (b"\xff", 400, "not UTF-8 at byte 0"),
        (b"[]", 400, "expected an object with documents, got a list"),
        (b'{"documents": []}', 400, "documents: expected a non-empty list of objects"),
        (b'{"documents": [1]}', 422, "expected an object, got 1"),
        (
            b'{"documents": [{}], "x": 1}',
            400,
            "unknown field x; a batch has documents, fieldManager, force, dryRun, project, undoOnFailure",
        ),
    ],
)
def test_bodies_are_read_strictly(served, content, code, message):
    answer = served.client.post(f"{API}/batch", content=content, headers={"Content-Type": "application/json"})
    assert (answer.status_code, answer.json()["message"]) == (code, message)


def test_other_media_types_are_refused(served):
    answer = served.client.post(f"{API}/batch", content=b"x", headers={"Content-Type": "text/plain"})
    assert (answer.status_code, answer.json()["reason"]) == (415, "UnsupportedMediaType")
