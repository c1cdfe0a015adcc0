"""What the API and the pages show for an array, and the manifests that they reject."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.array_fleet import ArrayFleet, array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import clouds_in
from tests.support.http_serving import API, ApiServer, a_document, serving

JOB = "jobs/lab.primary.sweep"
HOSTILE = "<script>"
MATRIX = {"matrix": {"lr": [1, HOSTILE], "seed": [7, 8, 9]}, "first": 10, "retries": 1}


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ArrayFleet]:
    """Tasks 10 to 12 have completed, 13 has failed twice, 14 is running and 15 is pending."""
    directory = tmp_path_factory.mktemp
    with clouds_in(directory("clouds")) as clouds, array_fleet(directory("store"), clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("a")
        fleet.hold_tasks()
        fleet.submit(MATRIX, a_job_entry("web"), count=1)
        for index, code in ((10, 0), (11, 0), (12, 0), (13, 1), (13, 3)):
            fleet.finish(index, code, ran_seconds=41.0)
        fleet.advance(1)
        yield fleet


@pytest.fixture(scope="module")
def served(fleet: ArrayFleet) -> Iterator[ApiServer]:
    with serving(store=fleet.store) as served:
        yield served


def test_tasks_are_listed_a_page_at_a_time_including_those_without_a_row(served: ApiServer) -> None:
    first = served.get(f"{JOB}/tasks", limit=5)
    assert first["counts"] == {"total": 6, "completed": 3, "failed": 1, "running": 1, "pending": 1, "slots": 1}
    assert [task["state"] for task in first["items"]] == [*["completed"] * 3, "failed", "running"]
    failed = first["items"][3]
    assert failed.pop("startedAt")
    assert failed.pop("parameters") == {"lr": HOSTILE, "seed": 7}
    exit_fields = {"code": 3, "cause": "exited", "result": "exit 3", "ranSeconds": 41.0}
    assert failed == {"index": 13, "state": "failed", "attempt": 2, "node": "a", **exit_fields}
    last = served.get(f"namespaces/default/{JOB}/tasks", **first["metadata"])
    pending = {"index": 15, "state": "pending", "attempt": 1, "result": "", "parameters": {"lr": HOSTILE, "seed": 9}}
    assert (last["items"], last["metadata"]) == ([pending], {})
    for state, indexes in {"completed": [10, 11, 12], "failed": [13], "running": [14], "pending": [15]}.items():
        assert [task["index"] for task in served.get(f"{JOB}/tasks", state=state)["items"]] == indexes
    assert served.get(f"{JOB}/tasks", **{"continue": 10**17})["items"] == []


@pytest.mark.parametrize(
    ("path", "code", "message"),
    [
        (f"{JOB}/tasks?state=retried", 400, 'state: "retried" is not one of completed, failed, running, pending'),
        (f"{JOB}/tasks?limit=10001", 400, "limit: must be at most 10000"),
        (f"{JOB}/tasks?continue=x", 400, "continue: expected a non-negative integer"),
        ("jobs/lab.primary.web/tasks", 400, "is not an array"),
        ("jobs/lab.primary.web/log?task=1", 400, "is not an array"),
        ("jobs/lab.primary.none/tasks", 404, "not found"),
        (f"{JOB}/log?task=9", 404, "no task 9; its indexes are 10 to 15"),
        (f"{JOB}/log?task=13&attempt=3", 404, "task 13 has no attempt 3; available: 1, 2"),
    ],
)
def test_a_bad_request_says_what_is_allowed(served: ApiServer, path: str, code: int, message: str) -> None:
    response = served.client.get(f"{API}/{path}")
    assert (response.status_code, message in response.json()["message"]) == (code, True), response.text


def test_the_stored_tail_of_a_failed_task_is_served_if_its_node_does_not_respond(served: ApiServer) -> None:
    notice, output = served.client.get(f"{API}/{JOB}/log?task=13").text.splitlines()
    assert (output, "showing the last output stored on the server" in notice) == ("task 13 failed", True)
    assert served.client.get(f"{API}/{JOB}/log?task=15").text == ""


def test_the_report_has_the_totals_the_failed_tasks_and_the_next_steps(served: ApiServer) -> None:
    report = served.get(f"{JOB}/why")
    assert report["sentence"].endswith("is running its tasks: 3 completed, 1 failed, 1 running, 1 pending.")
    assert all(text in str(report) for text in ("exit 3", "task 13 failed", "rmctl restart lab/primary/sweep --failed"))


def test_the_page_shows_progress_and_links_to_the_logs_of_failed_tasks(served: ApiServer) -> None:
    def page(path: str) -> str:
        response = served.client.get(f"/ui/job/lab.primary.sweep{path}", headers={"Accept": "text/html"})
        assert response.status_code == 200, response.text
        return response.text

    detail = page("")
    assert '<rect class="failed" x="120.0" y="0" width="40.0"' in detail
    assert '<a href="/ui/job/lab.primary.sweep/log?task=13">task 13</a>' in detail
    assert not any(text in detail for text in (HOSTILE, "<h2>Attempts", "<h2>Restarts", "Restart…", "Migrate…"))
    assert all(text in page("/log?task=13") for text in ("Log for task 13 of", "task 13 failed"))


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"tasks": 0}, "tasks.total"),
        ({"tasks": 1_000_001}, "1000000"),
        ({"tasks": "many"}, "tasks"),
        ({"tasks": True}, "tasks"),
        ({"tasks": {}}, "expected exactly one of total, matrix and list"),
        ({"tasks": {"total": 2, "list": [{}]}}, "expected exactly one of total, matrix and list"),
        ({"tasks": {"matrix": {}}}, "tasks.matrix: must have at least one parameter"),
        ({"tasks": {"matrix": {"lr": []}}}, "tasks.matrix.lr"),
        ({"tasks": {"matrix": {name: list(range(101)) for name in "abc"}}}, "at most 1000000 combinations"),
        ({"tasks": {"matrix": {f"p{name}": list(range(10)) for name in range(5000)}}}, "got about 10^5000"),
        ({"tasks": {"list": [{"lr": [1]}]}}, "tasks.list[0].lr"),
        ({"tasks": {"total": 2, "retries": 101}}, "tasks.retries"),
        ({"tasks": 2, "count": 10_001}, "count"),
        ({"tasks": 2, "gang": True, "count": 2}, "cannot be combined with"),
        ({"tasks": 2, "schedule": {"cron": "* * * * *"}}, "tasks: cannot be combined with schedule"),
        ({"tasks": 2, "restartOn": "always"}, "tasks: cannot be combined with restartOn: always"),
        ({"tasks": 2, "requirements": {"requiredHostPorts": ["80/tcp"]}}, "cannot be combined with requiredHostPorts"),
        ({"command": ["echo", "${task.index}"]}, "${task.index} is only available in jobs with tasks"),
        ({"tasks": {"list": [{"lr": 1}, {}]}, "command": ["echo", "${param.lr}"]}, "lr"),
    ],
)
def test_an_invalid_array_is_rejected(served: ApiServer, entry: dict[str, Any], message: str) -> None:
    response = served.apply(a_document("bundle", "bad", a_bundle(a_job_entry("sweep", **entry))))
    assert (response.status_code, message in response.text) == (422, True), response.text
    assert served.client.get(f"{API}/bundles/bad").status_code == 404


@pytest.mark.parametrize(
    ("before", "after", "problem"),
    [
        (MATRIX, {**MATRIX, "matrix": {"lr": [1]}}, "tasks.matrix: cannot change; use another jobName"),
        ({"total": 3}, {"total": 3, "first": 1}, "tasks.first: cannot change"),
        (3, 2, "tasks.total: cannot be lowered from 3 to 2"),
        ({"list": [{"a": 1}]}, {"list": [{"a": 2}, {"a": 1}]}, "tasks.list: can only be appended to"),
        (3, None, "tasks: cannot be removed from an existing job"),
        (None, 3, "tasks: cannot be added to an existing job"),
        ({"list": [{"a": 1}]}, {"list": [{"a": 1}, {"a": 2}], "retries": 5}, ""),
    ],
)
def test_a_change_must_keep_the_meaning_of_each_index(served: ApiServer, before: Any, after: Any, problem: str) -> None:
    def apply(tasks: Any) -> Any:
        entry = a_job_entry("sweep", **({} if tasks is None else {"tasks": tasks}))
        return served.apply(a_document("bundle", f"b{abs(hash(problem))}", a_bundle(entry)))

    assert apply(before).is_success
    response = apply(after)
    assert (response.is_success, problem in response.text) == (not problem, True), response.text
