"""Which jobs `start` and `stop` change, in what order, and what they say about the others."""

from __future__ import annotations

import pytest

from tests.support.cli_objects import a_job, a_running_job, ago
from tests.support.fake_api import Response, status

BEING_DELETED = status(409, "Conflict", "job is being deleted")


def member(number, *, started=60, **spec):
    name = "lab/primary/w" + (f"-{number}" if number > 1 else "")
    return a_running_job(name, "node-a", number, spec={"member": number, **spec}, startedAt=ago(started))


def deleting(job):
    return {**job, "metadata": {**job["metadata"], "deletionTimestamp": ago(1)}}


def serve(api, *jobs):
    api.lists("jobs", *jobs)
    for job in jobs:
        reply = BEING_DELETED if job["metadata"].get("deletionTimestamp") else Response(job)
        api.on(f"PATCH jobs/{job['metadata']['name']}", reply)


@pytest.mark.parametrize("verb", [["stop"], ["stop", "--now"], ["start"]], ids=" ".join)
@pytest.mark.parametrize("since", ["before the list", "after the list", "gone"])
def test_a_bundle_stands_for_the_jobs_that_are_not_being_deleted(api, rmctl, verb, since):
    serve(api, member(1), deleting(member(2)) if since == "before the list" else member(2), member(3))
    gone = status(404, "NotFound", "job not found")
    api.on("PATCH jobs/lab.primary.w-2", gone if since == "gone" else BEING_DELETED)
    api.on("GET jobs/lab.primary.w-2", gone if since == "gone" else Response(deleting(member(2))))
    result = rmctl(*verb, "lab", "-o", "name")
    assert (result.code, result.out.split()) == (0, ["job/lab/primary/w", "job/lab/primary/w-3"])
    assert rmctl(*verb, "lab/w-2").code == 3


def test_a_bundle_that_is_being_deleted_cannot_be_stopped(api, rmctl):
    serve(api, deleting(member(1)))
    assert rmctl("stop", "lab").code == 3


def test_a_plain_stop_reaches_the_job_that_a_rollout_waits_for_last(api, rmctl):
    serve(api, member(1, started=5), member(2), member(3, started=90))
    rmctl("stop", "lab")
    patched = [request.path.rpartition(".")[2] for request in api.requests if request.method == "PATCH"]
    assert patched == ["w-3", "w-2", "w"]


def test_stop_now_reaches_dependents_first(api, rmctl):
    needs = {"db": {}, "proxy": {"lab/web": "ready"}, "web": {"db": "ready"}}
    serve(api, *(a_running_job(f"lab/primary/{job}", "node-a", 1, spec={"after": needs[job]}) for job in needs))
    rmctl("stop", "lab", "--now")
    patched = [request.path.rpartition(".")[2] for request in api.requests if request.method == "PATCH"]
    assert patched == ["proxy", "web", "db"]


def test_start_reaches_dependencies_first(api, rmctl):
    needs = {"api": {"db": "settled"}, "db": {}}
    serve(api, *(a_running_job(f"lab/primary/{job}", "node-a", 1, spec={"after": needs[job]}) for job in needs))
    rmctl("start", "lab")
    assert [request.path.rpartition(".")[2] for request in api.requests if request.method == "PATCH"] == ["db", "api"]


def test_naming_an_entry_mentions_its_other_members(api, rmctl):
    serve(api, member(1), member(2), member(3, active=False))
    note = "lab/primary/w is only the first job of its entry; to stop the others too: rmctl stop lab/primary/w-2 --now"
    assert note in rmctl("stop", "lab/w", "--now").err.splitlines()
    assert "to start the others too: rmctl start lab/primary/w-3\n" in rmctl("start", "lab/w").err
    assert not any("first job" in rmctl("stop", *names).err for names in (["lab"], ["lab/w-2"], ["lab/w", "lab/w-2"]))


def test_start_reports_only_stopped_jobs_as_started(api, rmctl):
    serve(
        api,
        member(1),
        member(2, active=False),
        a_job("lab/primary/t", ("True", "Dormant"), spec={"startMode": "manual"}),
    )
    assert rmctl("start", "lab", "lab/t").out.splitlines() == [
        "job/lab/primary/w unchanged",
        "job/lab/primary/w-2 started",
        "job/lab/primary/t started",
    ]


def test_a_restart_without_waiting_says_that_a_stopped_job_stays_stopped(api, rmctl):
    serve(api, member(1, active=False))
    assert rmctl("restart", "job/lab/w", "--no-wait").out == "job/lab/primary/w is stopped and was not started\n"


def test_delete_refuses_a_bare_name_and_names_the_command(api, rmctl):
    api.on("GET /apis/rmctl/v1", Response({"resources": []}))
    api.on("GET bundles/probe", Response({"metadata": {"name": "probe"}}))
    result = rmctl("delete", "probe")
    assert (result.code, result.err.splitlines()[-1]) == (
        2,
        "hint: to delete the bundle, run `rmctl delete bundle/probe`",
    )
    assert {request.method for request in api.requests} == {"GET"}
    assert "rmctl delete" not in rmctl("delete", "other").err


@pytest.mark.parametrize("kind", [{}, {"runToCompletion": True}, {"schedule": {"cron": "0 3 * * *"}}], ids=str)
def test_a_restart_does_not_end_the_process_that_a_plain_stop_left_running(api, rmctl, kind):
    serve(api, member(1, active=False, **kind), member(2))
    result = rmctl("restart", "job/lab/w", "job/lab/w-2", "--no-wait")
    assert [request.path.rpartition(".")[2] for request in api.requests if request.method == "PATCH"] == ["w-2"]
    assert result.code == 0
    assert result.out.splitlines() == [
        "job/lab/primary/w is stopped and was not started",
        "job/lab/primary/w-2 is being restarted",
    ]
    assert result.err.splitlines()[0] == (
        "rmctl: warning: job/lab/primary/w is still running after `rmctl stop`, and was left alone. "
        "Run `rmctl start lab/primary/w` first, or end it with `rmctl stop lab/primary/w --now`"
    )


def test_a_restart_that_changes_nothing_still_prints_the_job(api, rmctl):
    serve(api, member(1, active=False))
    assert rmctl("restart", "job/lab/w", "-o", "name").out == "job/lab/primary/w\n"
    assert {request.method for request in api.requests} == {"GET"}
