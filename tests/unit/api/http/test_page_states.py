"""The pages of resources in less usual states: stopped, restarted, silent, closed."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest

from rmctl.resources.conditions import condition
from rmctl.resources.kinds.alert import WatchedProblem
from rmctl.resources.kinds.node import NoSchedule
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import Applied
from rmctl.store import nodes, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from tests.support.builders import a_job_spec
from tests.support.http_serving import Served, a_document, serving
from tests.support.page_fleet import put

HTML = {"Accept": "text/html"}
WEB, REPORT = "/ui/job/ch-1.primary.web", "/ui/job/ch-1.primary.report"


def fill(tx: Tx) -> None:
    """`web` was restarted and has two first attempts; `report` was never started."""
    ready, owner = condition("Ready", True, "Running", "runs"), resources.get(tx, Ref("bundle", "ch-1", "default")).uid
    manual = {**a_job_spec("report", bundle="ch-1"), "startMode": "manual"}
    put(tx, Ref("job", "ch-1.primary.report", "default"), manual, ready, owner=owner)
    ref = Ref("job", "ch-1.primary.web", "default")
    web = put(tx, ref, a_job_spec("web", bundle="ch-1"), ready, owner=owner, phase="running", node="node-a")
    nodes.put_instance(tx, Instance(web.uid, "z", "primary", "node-a", 1, "exited", code=0, started_at=tx.now - 90))
    nodes.put_instance(tx, Instance(web.uid, "a", "primary", "node-a", 1, "ready", started_at=tx.now - 9))
    closed = (NoSchedule(reason="Draining", by="drain/node-a", since=tx.now),)
    put(tx, Ref("node", "node-a"), {"pool": "local"}, ready, no_schedule=closed)
    ledger.set_room(tx, "node-a", "local", {"vcpu": (10000, 10000)})
    ledger.reserve(tx, Allocation("web", web.uid, ref, "a", "local", "node-a", 4600))


@pytest.fixture
def answer() -> dict[str, Any]:
    """The answer of the agent when it is asked for output."""
    return {"atEnd": True, "instances": []}


@pytest.fixture
def served(answer) -> Iterator[Served]:
    with serving(execute=lambda *_: Applied("", answer)) as found:
        found.put_pool()
        found.apply(a_document()).raise_for_status()
        found.store.write(fill)
        yield found


def text(served: Served, path: str) -> str:
    return served.client.get(path, headers=HTML).raise_for_status().text


def offers(served: Served, path: str) -> list[str]:
    return re.findall(rf'href="{path}/([a-z-]+)">[^<]+…', text(served, path))


def act(served: Served, path: str) -> str:
    form = {"token": re.findall(r'name="token" value="([^"]+)"', text(served, path))[0]}
    return served.client.post(path, data=form, headers=HTML, follow_redirects=True).raise_for_status().text


def test_a_dormant_job_can_be_started_and_not_restarted(served):
    assert offers(served, REPORT) == ["start", "reconcile"]
    assert "1 job is restarted." in text(served, "/ui/bundle/ch-1/restart")
    act(served, f"{REPORT}/start")
    assert offers(served, REPORT) == ["restart", "stop", "reconcile"]
    assert "<h1>Reconcile job/ch-1/primary/report?" in text(served, f"{REPORT}/reconcile")


def test_a_process_that_runs_on_after_a_stop_can_be_stopped(served):
    assert "runs on until it exits" in act(served, f"{WEB}/stop")
    assert offers(served, WEB) == ["stop-now", "start", "reconcile"]
    act(served, f"{WEB}/stop-now")
    spec = served.get("jobs/ch-1.primary.web")["spec"]
    assert (spec["active"], "restartedAt" in spec) == (False, True)


def test_an_attempt_before_a_restart_does_not_lead_to_the_log_of_a_later_one(served):
    assert re.findall(r"log\?attempt=(\w+)", text(served, WEB)) == ["all", "1"]
    log = served.client.get(f"{WEB}/log?attempt=all").json()
    assert log["attempts"] == [{"number": 1, "text": "ready on node-a"}]
    assert log["download"] == f"{WEB}/log/text?attempt=all"
    assert served.client.get(log["download"]).status_code == 200


def test_a_log_says_why_it_lacks_output(served, answer):
    assert "There is no output of attempt 1." in text(served, f"{WEB}/log?attempt=1")
    assert served.client.get(f"{WEB}/log?attempt=7").status_code == 404
    answer.clear()
    assert "No answer from node-a." in text(served, f"{WEB}/log?attempt=1")


def test_a_search_that_is_refused_can_be_corrected(served):
    page = served.client.get("/ui/jobs", params={"q": "restarts>=1", "state": "Running"}, headers=HTML)
    fields = re.findall(r'name="(\w+)" value="([^"]*)"', page.text)
    assert (page.status_code, fields) == (400, [("q", "restarts&gt;=1"), ("state", "Running")])


def test_pages_agree_on_the_claimed_vcpu(served):
    assert ["4.6 of 10" in text(served, path) for path in ("/ui", "/ui/fleet")] == [True, True]


def test_a_node_says_with_its_state_that_it_is_closed(served):
    assert "to new jobs: draining." in text(served, "/ui/node/node-a").partition("<h2>")[0]


def put_unready_jobs(served: Served, reason: str, message: str, *on: str) -> list[dict[str, Any]]:
    """One job on each of these nodes. Returns the causes that the overview gives for them."""

    def write(tx: Tx) -> None:
        for number, node in enumerate(on):
            ready = condition("Ready", False, reason, message.format(node=node))
            put(tx, Ref("job", f"b{number}.primary.web", "default"), a_job_spec(bundle=f"b{number}"), ready, node=node)

    served.store.write(write)
    return served.client.get("/ui").json()["causes"]


def test_the_title_of_a_cause_is_true_of_all_its_jobs(served):
    (cause,) = put_unready_jobs(served, "NotReady", "runs on {node} and is not ready", "node-a", "node-b")
    assert (cause["title"], cause["detail"]) == ("2 jobs are not ready", "")
    assert [member["message"] for member in cause["members"]] == [
        "runs on node-a and is not ready",
        "runs on node-b and is not ready",
    ]
    assert "runs on node-b and is not ready" in text(served, "/ui")


def test_each_silent_node_is_a_cause_of_its_own(served):
    causes = put_unready_jobs(served, "NodeSilent", "any wording", "node-a", "node-b", "node-b")
    assert [(cause["title"], cause["detail"]) for cause in causes] == [
        ("2 jobs are on node-b, which is silent", "any wording"),
        ("b0/primary/web is on node-a, which is silent", "any wording"),
    ]
    assert 'href="/ui/jobs?state=NodeSilent&amp;q=node%3Anode-b"' in text(served, "/ui")


def test_the_title_of_a_cause_does_not_end_within_brackets(served):
    waiting = condition("Ready", False, "Waiting", "waits for web (no node fits: all are full)")
    served.store.write(lambda tx: put(tx, Ref("drain", "node-a"), {"node": "node-a"}, waiting))
    found = {one["title"]: one["detail"] for one in served.client.get("/ui").json()["causes"]}
    assert found["drain/node-a is waiting"] == waiting.message


def test_an_alert_links_its_problems_in_their_own_projects(served):
    names = ("blue: job/ch-1/primary/web", "node/node-a")
    problems = tuple(WatchedProblem(resource=name, reason="NoFit", due_at=0.0) for name in names)
    spec = {"to": [{"mail": "ops@example.org"}]}
    served.store.write(lambda tx: put(tx, Ref("alert", "ops", "default"), spec, problems=problems))
    links = re.findall(r'<td><a href="([^"]+)"', text(served, "/ui/alert/ops"))
    assert links == [f"{WEB}?project=blue", "/ui/node/node-a"]


def test_a_page_has_the_facts_of_describe_and_those_that_every_kind_has(served):
    spec = {"images": ["a"], "requirements": {"requiredCapacity": 2}}
    served.store.write(lambda tx: put(tx, Ref("template", "big", "default"), spec))
    facts = {path: served.client.get(path).json()["facts"] for path in (WEB, "/ui/template/big")}
    described = served.get("jobs/ch-1.primary.web/why")["facts"]
    assert facts[WEB][: len(described)] == [{"title": fact["label"], "text": fact["text"]} for fact in described]
    assert {"title": "Asks", "text": "2 vcpu"} in facts["/ui/template/big"]
