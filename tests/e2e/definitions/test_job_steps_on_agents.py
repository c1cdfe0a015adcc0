"""`ctx.job` with a real server and agent."""

from __future__ import annotations

import json

import psutil
import pytest

from tests.support.waiting import until
from tests.support.workflow_site import a_site

SHELL = """
    def sh(script, **fields):
        return {"command": ["sh", "-c", script], "env": {"LOG": params["log"]}, **fields}
"""
WAITING = f"""{SHELL}
    script = "echo $$ >> $LOG; until [ -e $LOG.go ]; do sleep 0.1; done; printf 42 > out"
    note(ctx.job("wait", sh(script), fetch="out").output.decode())
"""
AGENT = ("--engine=none", "--no-gpus", "--capacity=16")
TWO_SERVERS = pytest.param("postgres", marks=[pytest.mark.night, pytest.mark.needs("postgres")])


@pytest.fixture(scope="module", params=["store", TWO_SERVERS])
def site(request):
    with a_site(request.param) as site:
        site.fleets[0].agent("one", *AGENT)
        yield site


def start_waiting(site, name):
    """Return the run, once it has no process and its job has one."""

    def find():
        runs = json.loads(site.rmctl("get", "runs", "-o", "json"))["items"]
        return next((run for run in runs if run["workflow"] == name and "waitsFor" in run), None)

    site.start(name, WAITING)
    until(lambda: site.log(name))
    return until(find)


def test_files_go_to_the_job_and_only_a_real_output_comes_back(site):
    (site.project / "tree/src").mkdir(parents=True)
    (site.project / "tree/src/a").write_bytes(b"\xff\0")
    body = f"""{SHELL}
    async def attempt(name, script, **fields):
        try:
            return (await ctx.job(name, sh(script, **fields), send="{site.project}/tree", fetch="out")).output[:9]
        except StepFailed as error:
            return str(error).rpartition("/run")[2]

    for outcome in await asyncio.gather(
        attempt("copy", "cat src/a log > out", files=dict(log="text")),
        attempt("largest", "yes | head -c 2097152 > out"),
        attempt("missing", "true"),
        attempt("large", "yes | head -c 9000000 > out"),
        attempt("link", "ln -s src/a out"),
        attempt("failed", "echo ran >> $LOG; touch out; exit 3"),
    ):
        note(outcome)
"""
    site.start("files", body)
    assert site.settled("files")["state"] == "succeeded"
    *lines, failure = site.log("files")
    assert lines == [
        "ran",
        r"b'\xff\x00text'",
        r"b'y\ny\ny\ny\ny'",
        ': cannot read "out" in the job: no such file or directory',
        ": it has 9000000 bytes, and the limit is 2 MiB",
        ": it is not a regular file",
    ]
    assert "exit 3" in failure


def test_cancelling_stops_the_job_and_a_fork_submits_it_again(site):
    run = start_waiting(site, "cancel")
    assert run["state"] == "running"
    assert f"step wait is waiting for bundle/{run['steps'][0]['bundle']}" in site.rmctl("why", "task/cancel")
    site.rmctl("runs", "cancel", run["id"], "--reason", "enough")
    until(lambda: not psutil.pid_exists(int(site.log("cancel")[0])))
    (site.project / "cancel.log.go").touch()
    site.rmctl("runs", "fork", run["id"], "--reason", "again")
    assert site.settled("cancel")["state"] == "succeeded"
    assert site.log("cancel")[2:] == ["42"]


@pytest.mark.night
def test_a_run_finds_its_job_after_a_restart(site):
    start_waiting(site, "restart")
    site.restart()
    (site.project / "restart.log.go").touch()
    assert site.settled("restart")["processes"] == 2
    assert site.log("restart")[1:] == ["42"]


@pytest.mark.night
def test_deleting_the_owner_stops_the_job(site):
    start_waiting(site, "owner")
    site.rmctl("delete", "task/owner")
    assert not psutil.pid_exists(int(site.log("owner")[0]))


@pytest.mark.night
def test_deleting_the_bundle_fails_the_step(site):
    bundle = f"bundle/{start_waiting(site, 'bundle')['steps'][0]['bundle']}"
    site.rmctl("delete", bundle)
    assert f'step "wait": {bundle} was deleted' in site.settled("bundle")["error"]
