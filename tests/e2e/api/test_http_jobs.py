"""The jobs HTTP API: writable fields, restarts caused by writes, logs and `why`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from sqlalchemy import update

from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.controllers.planning.explanation import Explanation
from rmctl.controllers.runtime.outcomes import record_failure
from rmctl.placement.explain.suggestions import Suggestion
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.bundle import Broken, BundleStatus
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, LogTail
from rmctl.resources.records.event import Event
from rmctl.store import events, nodes, queue, resources
from rmctl.store.db import tables
from rmctl.store.specs import managed_fields
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, ApiServer, a_document, serving

JOB = Ref("job", "ch-1.primary.web", "default")
JOBS = "namespaces/default/jobs"


def explain(_tx, _job):
    refusal = "has 0 vCPU free, 1 needed"
    join = "rmctl node join n-1 --cpu 1 --capability nvenc"
    return Explanation(f"no node fits: 1 node {refusal}", (("n", refusal),), (Suggestion("more", join),), join)


@pytest.fixture
def served() -> Iterator[ApiServer]:
    with serving(explain=explain) as server:
        server.put_pool()
        server.apply(a_document())
        server.store.write(expand)
        yield server


def expand(tx):
    """Create the jobs of bundle ch-1 as its controller would."""
    bundle = resources.get(tx, Ref("bundle", "ch-1", "default"))

    class Nothing:
        def template(self, _project, _name):
            return None

    for job in expected_jobs(bundle.ref, bundle.spec, Nothing()):
        ref = Ref("job", job.key.wire, "default")
        resources.create(tx, ref, job.document, labels=job.labels, owner=bundle.uid)


def settle(served, **status):
    """Set the job's status as its controller would."""

    def write(tx):
        job = resources.get(tx, JOB)
        resources.replace_status(tx, job, JobStatus(**status))

    served.store.write(write)


def test_start_and_stop_writes_use_their_own_field_manager(served):
    response = served.patch(f"{JOBS}/ch-1.primary.web", {"spec": {"active": False}}, fieldManager="somebody")
    assert (response.status_code, response.json()["spec"]["active"]) == (200, False)
    with served.store.read() as tx:
        assert managed_fields.managers(tx, resources.get(tx, JOB).uid) == {"rmctl-verbs": {"spec": {"active": False}}}


@pytest.mark.parametrize(
    ("patch", "path"),
    [
        ({"spec": {"command": ["x"]}}, "spec.command"),
        ({"spec": {"active": False, "pool": "q"}}, "spec.pool"),
        ({"metadata": {"labels": {"a": "b"}}}, "metadata.labels.a"),
    ],
)
def test_other_job_fields_are_read_only(served, patch, path):
    response = served.patch(f"{JOBS}/ch-1.primary.web", patch)
    assert response.status_code == 403
    writable = "only spec.active and spec.restartedAt can be changed"
    assert response.json()["message"] == f'job "ch-1/primary/web": belongs to bundle/ch-1: {writable}, not {path}'


def test_users_cannot_delete_a_job(served):
    response = served.client.delete(f"{API}/{JOBS}/ch-1.primary.web")
    assert (response.status_code, response.json()["details"]["hint"]) == (
        403,
        "rmctl stop ch-1/primary/web --now, or rmctl delete bundle/ch-1",
    )


def test_an_apply_lists_the_running_jobs_that_it_restarts(served):
    settle(served, phase="running")
    plain = served.apply(a_document(spec=a_bundle(priority=3)), dryRun=True).json()["items"][0]
    assert "restarts" not in plain
    other = a_bundle(a_job_entry(command=["sleep", "2000"]))
    item = served.apply(a_document(spec=other), dryRun=True).json()["items"][0]
    assert item["restarts"] == ["ch-1/primary/web"]
    template = a_document("template", "web", {"env": {"A": "1"}})
    assert served.apply(template).json()["items"][0]["outcome"] == "created"
    changed = served.apply(a_document("template", "web", {"env": {"A": "2"}})).json()["items"][0]
    assert changed["restarts"] == ["ch-1/primary/web"]


@pytest.mark.parametrize("path", ["batch", "plan"])
def test_apply_and_plan_list_the_running_jobs_that_a_change_terminates(served, path):
    renamed = a_document(spec=a_bundle(a_job_entry("www")))
    body = {"documents": [renamed], "fieldManager": "rmctl", "dryRun": True}

    def item():
        return served.client.post(f"{API}/{path}", json=body).json()["items"][0]

    assert "ends" not in item(), "the job is not running yet"
    settle(served, phase="running", node="n")
    assert item()["ends"] == [{"job": "ch-1/primary/web", "node": "n"}]


def test_an_apply_and_a_restart_warn_of_jobs_that_stay_stopped(served):
    path, restart = f"{JOBS}/ch-1.primary.web", {"spec": {"restartedAt": "2026-01-01T00:00:00Z"}}
    stopped = "ch-1/primary/web is stopped until you run `rmctl start ch-1/primary/web`"
    assert "Warning" not in served.patch(path, {"spec": {"active": False}}).headers
    assert served.apply(a_document()).headers["Warning"] == f'299 - "bundle/ch-1: {stopped}"'
    assert served.patch(path, restart).headers["Warning"] == f'299 - "{stopped}"'
    assert "Warning" not in served.patch(path, {"spec": {"active": True}}).headers
    assert "Warning" not in served.apply(a_document()).headers


def test_why_suggests_start_for_a_stopped_job_that_is_still_running(served):
    settle(served, phase="running", node="n")
    served.patch(f"{JOBS}/ch-1.primary.web", {"spec": {"active": False}})
    why = served.get(f"{JOBS}/ch-1.primary.web/why")
    assert "will not restart until you run `rmctl start ch-1/primary/web`" in why["sentence"]
    assert why["next"] == ["rmctl start ch-1/primary/web"]


def test_the_queue_shows_the_latest_error_until_a_reconcile_succeeds(served):
    def reconcile(tx, error):
        tx.write(update(tables.queue).values(available_at=0))  # skip the backoff
        for claim in queue.claim(tx, queue.lane_of(JOB), 100, lambda _errors: 0):
            if claim.ref == JOB and error:
                queue.fail(tx, claim, 0)
                record_failure(tx, claim, ValueError(error))
                events.add(tx, JOB, resources.get(tx, JOB).uid, Event("JobUpdated", "unrelated"))
            else:
                queue.requeue(tx, claim, 0)

    def errors_after(error):
        served.store.write(lambda tx: reconcile(tx, error))
        return {item["name"]: item["lastError"] for item in served.get("queue")["items"] if "lastError" in item}

    assert errors_after("first") == {JOB.name: "ValueError: first"}
    assert errors_after("second") == {JOB.name: "ValueError: second"}
    assert errors_after("") == {}


def test_a_no_op_apply_of_a_failing_resource_reports_the_failure(served):
    """A stored spec can become invalid, which only a reconcile detects."""
    failure = "failed to reconcile and will be retried: Invalid: spec.channel: required"

    def fail(tx):
        bundle = resources.get(tx, Ref("bundle", "ch-1", "default"))
        failed = BundleStatus(conditions=(condition("Ready", False, "ReconcileFailed", failure),))
        resources.replace_status(tx, bundle, failed)

    served.store.write(fail)
    item = served.apply(a_document()).json()["items"][0]
    assert (item["outcome"], item["hint"]) == ("unchanged", f"bundle/ch-1 {failure}; rmctl why bundle/ch-1")
    corrected = a_document(spec=a_bundle(priority=3))
    outcomes = [served.apply(corrected).json()["items"][0] for _ in range(2)]
    assert [(item["outcome"], item.get("hint")) for item in outcomes] == [("configured", None), ("unchanged", None)]


def test_a_no_op_apply_of_a_broken_bundle_suggests_a_restart(served):
    def break_it(tx):
        bundle = resources.get(tx, Ref("bundle", "ch-1", "default"))
        broken = Broken(since=tx.now, reason="RestartCeiling", job="web")
        resources.replace_status(tx, bundle, bundle.status.model_copy(update={"broken": broken, "state": "broken"}))

    served.store.write(break_it)
    item = served.apply(a_document()).json()["items"][0]
    assert (item["outcome"], item["hint"]) == ("unchanged", "rmctl restart bundle/ch-1 --failed")


@pytest.mark.req("T12", "B93")
def test_a_bundle_under_deletion_is_revived_by_a_changed_spec_only(served):
    deleted = served.client.delete(f"{API}/namespaces/default/bundles/ch-1").json()
    since = deleted["metadata"]["deletionTimestamp"]
    response = served.apply(a_document())
    assert (response.status_code, response.json()["message"]) == (
        409,
        f'bundle "ch-1" is being deleted (since {since})',
    )
    assert served.apply(a_document(spec=a_bundle(priority=1))).json()["items"][0]["outcome"] == "configured"
    bundle = served.get("namespaces/default/bundles/ch-1")
    assert ("deletionTimestamp" in bundle["metadata"], bundle["metadata"]["uid"]) == (False, deleted["metadata"]["uid"])


def tail(served, text, attempt=1):
    """Store a log tail as if an agent had sent it."""

    def write(tx):
        uid = resources.get(tx, JOB).uid
        nodes.put_log_tail(tx, LogTail(uid, f"i{attempt}", attempt, text, False, tx.now + attempt))

    served.store.write(write)


def instance(served, attempt, state):
    """Store an attempt's state as if an agent had reported it."""

    def write(tx):
        uid = resources.get(tx, JOB).uid
        nodes.put_instance(tx, Instance(uid, f"i{attempt}", "primary", "n", attempt, state, at=tx.now))

    served.store.write(write)


def test_logs_are_served_for_the_current_and_previous_attempts(served):
    path = f"{API}/{JOBS}/ch-1.primary.web/log"
    assert served.client.get(path).text == ""
    tail(served, b"first\n", 1)
    tail(served, b"second \xff\n", 2)
    instance(served, 1, "exited")
    instance(served, 2, "running")
    assert served.client.get(path).content == b"second \xff\n"
    assert served.client.get(path, params={"previous": "true"}).content == b"first\n"
    assert [served.client.get(path, params={"attempt": n}).content for n in (1, 7)] == [b"first\n", b""]
    assert served.client.get(path, params={"tailBytes": "3"}).content == b" \xff\n"
    assert served.client.get(f"{API}/{JOBS}/ch-1.primary.other/log").status_code == 404


def test_logs_are_followed(served):
    tail(served, b"one\n")
    with served.client.stream("GET", f"{API}/{JOBS}/ch-1.primary.web/log", params={"follow": "true"}) as response:
        lines = response.iter_lines()
        assert next(lines) == "one"
        tail(served, b"one\ntwo\n")
        assert next(lines) == "two"
        tail(served, b"next life\n", 2)
        assert next(lines) == "next life"


def test_why_explains_an_unschedulable_job(served):
    waiting = condition("Ready", False, "NoFit", "is waiting for a node")
    unschedulable = condition("Unschedulable", True, "NoFit", "is waiting for a node")
    settle(served, phase="pending", conditions=(waiting, unschedulable))
    why = served.get(f"{JOBS}/ch-1.primary.web/why")
    join = "rmctl node join n-1 --cpu 1 --capability nvenc"
    assert why["sentence"] == "job/ch-1/primary/web is waiting for a node."
    assert why["sections"][:3] == [
        {
            "id": "planned",
            "title": "Current placement result",
            "rows": ["no node fits: 1 node has 0 vCPU free, 1 needed"],
        },
        {
            "id": "refused-nodes",
            "title": "Why each node was rejected",
            "rows": [["n", "has 0 vCPU free, 1 needed"]],
        },
        {"id": "would-fit", "title": "Would fit if", "rows": [f"1. more: {join}"]},
    ]
    assert "Conditions" not in {section["title"] for section in why["sections"]}, (
        "their message is already in the first line"
    )
    assert why["next"] == [join]


def test_why_explains_a_crash_looping_job(served):
    def record_crash(tx):
        uid = resources.get(tx, JOB).uid
        ended = Instance(uid, "i1", "primary", "node-a", 1, "exited", code=3, at=1767225600.0, ran_seconds=2.5)
        nodes.put_instance(tx, ended)
        events.add(tx, JOB, uid, Event("JobUpdated", "exit 3", "Warning"))

    served.store.write(record_crash)
    tail(served, b"starting\nboom\n")
    crashing = condition("Ready", False, "CrashLooping", "keeps crashing: exit 3 after 2.5s")
    settle(served, phase="backoff", conditions=(crashing,))
    why = served.get(f"{JOBS}/ch-1.primary.web/why")
    sections = {section["title"]: section["rows"] for section in why["sections"]}
    assert why["sentence"] == "job/ch-1/primary/web keeps crashing: exit 3 after 2.5s"
    assert sections["Exits"] == [["2026-01-01T00:00:00Z", "attempt 1", "ran 2.5s", "node-a", "exit 3"]]
    assert sections["Last output from attempt 1"] == ["| starting", "| boom"]
    assert [row[1:] for row in sections["Events (newest first)"]] == [["Warning", "JobUpdated", "exit 3"]]


def test_why_a_bundle_is_not_ready_points_at_its_job(served):
    waiting = condition("Ready", False, "NoFit", "is waiting for a node")
    settle(served, phase="pending", conditions=(waiting,))
    why = served.get("namespaces/default/bundles/ch-1/why")
    assert why["sections"][0] == {
        "id": "children",
        "title": "Jobs",
        "rows": [["job/ch-1/primary/web", "False", "NoFit", "is waiting for a node"]],
    }
    assert why["next"] == ["rmctl why job/ch-1/primary/web"]
