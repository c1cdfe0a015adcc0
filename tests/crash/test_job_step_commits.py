"""Wherever the server dies, a job step has one bundle, its job runs once, and the run gets its output."""

from __future__ import annotations

import json
from functools import partial

import pytest

from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.http import ApiClient
from rmctl.cli.errors import CliError
from rmctl.resources.labels import RUN_LABEL
from tests.crash.commits import Kill, a_killable_server
from tests.support.fleet import a_fleet
from tests.support.workflow_site import WorkflowSite

API = "/apis/rmctl/v1"
DATABASES = ["sqlite", pytest.param("postgres", marks=pytest.mark.needs("postgres"))]
BODY = """
    log = params["log"]
    os.makedirs(log + ".in", exist_ok=True)
    with open(log + ".in/name", "w") as file:
        file.write(log)
    entry = {"command": ["sh", "-c", f"echo ran >> {log}; cp name out"]}
    assert ctx.job("copy", entry, send=log + ".in", fetch="out").output.decode() == log
"""


@pytest.fixture
def site(database):
    with a_fleet() as fleet:
        site = WorkflowSite([fleet], fleet.directory)
        with a_killable_server(fleet, database, *site.flags) as site.server:
            fleet.agent("one", "--engine=none", "--no-gpus")
            yield site


def has_run(site, name):
    client = ApiClient(ServerAddress("unix", str(site.project / "rmctl.sock")))
    task = {"apiVersion": "rmctl/v1", "kind": "task", "metadata": {"name": name}}
    tasks = f"{API}/namespaces/default/tasks"
    try:
        for stored in client.get(tasks)["items"]:
            if stored["metadata"]["name"] == name:
                return stored["status"].get("workflowRun", {}).get("state") in ("succeeded", "failed")
        site.write(name, BODY)
        client.send("POST", tasks, {**task, "spec": {"directory": str(site.project)}})
    except CliError as error:
        print(error)
    finally:
        client.close()
    return False


def check(site, name):
    run = site.settled(name)
    assert run["state"] == "succeeded", run
    assert site.log(name) == ["ran"]
    (bundle,) = json.loads(site.rmctl("get", "bundles", "-l", f"{RUN_LABEL}={run['id']}", "-o", "json"))["items"]
    assert bundle["metadata"]["ownerReferences"][0]["uid"] == run["uid"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "database", ["sqlite", pytest.param("postgres", marks=[pytest.mark.night, pytest.mark.needs("postgres")])]
)
def test_a_kill_just_after_the_submission(site):
    assert site.server.run(Kill("after", text=RUN_LABEL), partial(has_run, site, "once"))
    check(site, "once")


@pytest.mark.night
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("side", ["before", "after"])
@pytest.mark.parametrize("database", DATABASES)
def test_a_kill_at_every_commit(site, side):
    names = list(site.server.run_at_every_commit(side, partial(has_run, site)))
    print(f"{len(names) - 1} kills")
    assert len(names) > 15
    for name in names:
        check(site, name)
