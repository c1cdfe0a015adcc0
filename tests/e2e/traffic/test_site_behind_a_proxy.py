"""Three web servers and a database behind a proxy, through a rollout, a lost node and a database move."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.support.fleet import COMMAND, Fleet, a_fleet

ADDRESSES = {"node-a": "127.0.19.1", "node-b": "127.0.19.2", "node-c": "127.0.19.3"}
PORT = 18101
REQUIREMENTS = {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare"}
WEB = """
import http.server, os, sys
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(" ".join(os.environ[name] for name in ("RM_MEMBER", "RM_PORT", "DB", "LOOK")).encode())
http.server.ThreadingHTTPServer((os.environ["RM_NODE_ADDRESS"], int(sys.argv[1])), Page).serve_forever()
"""
PROXY = """
import os, signal
def read(*_): print(os.getpid(), open("conf/upstream").read().strip(), flush=True)
signal.signal(signal.SIGHUP, read)
read()
while True: signal.pause()
"""


def site(look: str) -> dict[str, Any]:
    ports = {"requiredHostPorts": [f"{PORT}+/tcp"]}
    web = {
        "jobName": "web", "count": 3, "command": ["python3", "-c", WEB, "${port}"], "readiness": {"http": "/"},
        "env": {"DB": "${job.db.address}:${job.db.port}", "LOOK": look}, "requirements": REQUIREMENTS | ports,
    }  # fmt: skip
    listed = {"each": "web", "text": "${each.address}:${each.port} "}
    proxy = {
        "jobName": "proxy", "node": "node-a", "command": ["python3", "-c", PROXY], "reloadSignal": "HUP",
        "files": {"conf/upstream": listed}, "requirements": REQUIREMENTS,
    }  # fmt: skip
    db = {
        "jobName": "db",
        "command": ["sleep", "1000"],
        "requirements": REQUIREMENTS | {"requiredHostPorts": ["15432/tcp"]},
    }
    return {
        "apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "site"},
        "spec": {"pool": "default", "jobs": [db, web, proxy]},
    }  # fmt: skip


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        for name, address in ADDRESSES.items():
            fleet.agent(name, "--address", address, "--capacity", "8", "--engine", "none")
            assert fleet.rmctl("wait", f"node/{name}").code == 0
        apply(fleet, "plain")
        yield fleet


def test_a_site_survives_a_rollout_a_lost_node_and_a_database_move(fleet: Fleet) -> None:
    check_servers_are_spread_and_configured(fleet)
    check_plan_lists_dependents_and_warns_about_an_unknown_bundle(fleet)
    check_rollout_keeps_two_of_three_ready(fleet)
    check_proxy_reloads_after_node_loss(fleet)
    check_servers_restart_after_database_move(fleet)


def apply(fleet: Fleet, look: str) -> None:
    result = fleet.rmctl("apply", "--wait", "-f", "-", stdin=json.dumps(site(look)))
    assert result.code == 0, result.err


def job(fleet: Fleet, name: str) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(fleet.rmctl("get", f"job/site/primary/{name}", "-o", "json").out)
    return document


def web_addresses(fleet: Fleet) -> dict[str, str]:
    """Returns each web server's address, by node."""
    statuses = [job(fleet, name)["status"] for name in ("web", "web-2", "web-3")]
    return {status["node"]: f"{status['address']}:{status['ports'][0].partition('/')[0]}" for status in statuses}


@contextmanager
def stream_output(fleet: Fleet, *args: str) -> Iterator[Iterator[str]]:
    """Runs a command for the duration of the block, and yields its output lines."""
    command = [*COMMAND, *args]
    with subprocess.Popen(command, env=fleet.environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield iter(process.stdout)
        finally:
            process.terminate()


def check_servers_are_spread_and_configured(fleet: Fleet) -> None:
    addresses = web_addresses(fleet)
    assert addresses.keys() == ADDRESSES.keys()
    db = job(fleet, "db")["status"]["address"]
    pages = {urllib.request.urlopen(f"http://{address}/").read().decode() for address in addresses.values()}
    assert pages == {f"{number} {PORT + number - 1} {db}:15432 plain" for number in (1, 2, 3)}
    described = fleet.rmctl("describe", "job/site/primary/db").out
    assert "Address used by\n  job/site/primary/web\n  job/site/primary/web-2\n" in described


def check_plan_lists_dependents_and_warns_about_an_unknown_bundle(fleet: Fleet) -> None:
    current = json.dumps(site("plain"))
    result = fleet.rmctl("plan", "-o", "json", "-f", "-", stdin=current.replace("15432", "15433"))
    (item,) = json.loads(result.out)["items"]
    assert item["restarts"] == [f"site/primary/{name}" for name in ("db", "web", "web-2", "web-3")]
    assert [placement["job"] for placement in item["placements"] if placement["answer"] == "restarts"] == item[
        "restarts"
    ]
    result = fleet.rmctl("plan", "-f", "-", stdin=current.replace("job.db.address", "job.shop/db.address"))
    assert 'bundle "shop" does not exist yet' in result.err


def check_rollout_keeps_two_of_three_ready(fleet: Fleet) -> None:
    """A watch prints every state of every job, in order."""
    ready: dict[str, bool] = {}
    min_ready = 3
    with stream_output(fleet, "get", "jobs", "-l", "rmctl/template=web", "-w", "-o", "json") as changes:
        while len(ready) < 3:
            _record_readiness(ready, next(changes))
        apply(fleet, "new")
        generations = {name: job(fleet, name)["metadata"]["resourceVersion"] for name in ("web", "web-2", "web-3")}
        last = max(map(int, generations.values()))
        seen = 0
        while seen < last:
            seen = _record_readiness(ready, next(changes))
            min_ready = min(min_ready, sum(ready.values()))
    assert min_ready == 2


def _record_readiness(ready: dict[str, bool], line: str) -> int:
    document = json.loads(line)
    document = document.get("object", document)
    conditions = {
        condition["type"]: condition["status"] for condition in document.get("status", {}).get("conditions", ())
    }
    ready[document["metadata"]["name"]] = conditions.get("Ready") == "True"
    return int(document["metadata"]["resourceVersion"])


def check_proxy_reloads_after_node_loss(fleet: Fleet) -> None:
    pid = str(job(fleet, "proxy")["status"]["pid"])
    lost = next(node for node in web_addresses(fleet) if node not in ("node-a", job(fleet, "db")["status"]["node"]))
    assert fleet.rmctl("patch", "pool/default", "-p", '{"spec": {"disconnect": {"silentSeconds": 3}}}').code == 0
    with stream_output(fleet, "logs", "site/proxy", "-f") as lines:
        fleet.agents[lost].popen.kill()
        assert fleet.rmctl("wait", f"node/{lost}", "--for=condition=Ready=Unknown").code == 0
        assert fleet.rmctl("node", "lost", lost).code == 0
        last = next(line for line in lines if ADDRESSES[lost] not in line)
    assert last.split() == [pid, *_expected_upstreams(fleet)]
    assert str(job(fleet, "proxy")["status"]["pid"]) == pid


def _expected_upstreams(fleet: Fleet) -> list[str]:
    statuses = [job(fleet, name)["status"] for name in ("web", "web-2", "web-3")]
    return [f"{ADDRESSES[status['node']]}:{PORT + index}" for index, status in enumerate(statuses)]


def check_servers_restart_after_database_move(fleet: Fleet) -> None:
    before = job(fleet, "db")["status"]["node"]
    assert fleet.rmctl("migrate", "site/db", "--wait").code == 0
    address = job(fleet, "db")["status"]["address"]
    for name in ("web", "web-2", "web-3"):
        moved = f"--for=jsonpath={{.status.peers.db}}={address}:15432"
        assert fleet.rmctl("wait", f"job/site/primary/{name}", moved).code == 0
    assert fleet.rmctl("wait", "bundle/site").code == 0
    after = job(fleet, "db")["status"]["node"]
    assert f"restarted because db moved from {before} to {after}" in fleet.rmctl("why", "job/site/primary/web").out
    assert job(fleet, "web")["status"]["restarts"]["failed"] == 0
