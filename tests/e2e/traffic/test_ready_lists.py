"""Web servers behind a real nginx with default proxy settings drop no requests, however they are stopped."""

from __future__ import annotations

import http.client
import json
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest

from tests.support.fleet import Fleet, Process, a_fleet
from tests.support.waiting import until

ADDRESSES = {"node-a": "127.0.39.1", "node-b": "127.0.39.2", "node-c": "127.0.39.3"}
PROXY_PORTS = {"site": 18390, "edge": 18391}
REQUESTS_PER_STEP = 800
REQUEST_INTERVAL_SECONDS = 0.004
WEB = """
import os, socket, time
time.sleep(0.3)
status, version = os.environ["STATUS"], os.environ["VERSION"]
server = socket.create_server((os.environ["RM_NODE_ADDRESS"], int(os.environ["RM_PORT"])))
while True:
    try:
        with server.accept()[0] as client:
            client.recv(65536)
            client.sendall(f"HTTP/1.0 {status} -\\r\\n\\r\\n{version}".encode())
    except ConnectionError:
        pass
"""
NGINX_CONF = """
daemon off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
    upstream web { include upstream.conf; }
    server {
        listen ${node.address}:${port};
        location / { proxy_pass http://web; }
    }
}
"""


def needs(port: str) -> dict[str, Any]:
    return {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare", "requiredHostPorts": [f"{port}/tcp"]}


def ready_list(entry: str) -> dict[str, Any]:
    return {"each": entry, "ready": True, "text": "server ${each.address}:${each.port};\n"}


def proxy(bundle: str, entry: str) -> dict[str, Any]:
    nginx = shutil.which("nginx") or "/usr/sbin/nginx"
    port = PROXY_PORTS[bundle]
    return {
        "jobName": "proxy", "node": "node-a", "command": [nginx, "-e", "stderr", "-p", ".", "-c", "nginx.conf"],
        "files": {"nginx.conf": {"text": NGINX_CONF, "fill": True}, "upstream.conf": ready_list(entry)},
        "reloadSignal": "HUP", "readiness": {"tcp": port}, "requirements": needs(str(port)),
    }  # fmt: skip


def apply(fleet: Fleet, name: str, jobs: list[dict[str, Any]], *, wait: bool = True) -> None:
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}}
    manifest = json.dumps(bundle | {"spec": {"pool": "default", "jobs": jobs}})
    result = fleet.rmctl("apply", *(["--wait"] if wait else []), "-f", "-", stdin=manifest)
    assert result.code == 0, result.err


def apply_site(fleet: Fleet, version: int, *, status: int = 200, wait: bool = True, **fields: Any) -> None:
    web = {
        "jobName": "web", "count": 3, "command": ["python3", "-S", "-c", WEB], "readiness": {"http": "/"},
        "env": {"VERSION": str(version), "STATUS": str(status)}, "requirements": needs("18301+"),
    }  # fmt: skip
    apply(fleet, "site", [web | fields, proxy("site", "web")], wait=wait)


def run(fleet: Fleet, *args: str) -> str:
    result = fleet.rmctl(*args)
    assert result.code == 0, result.err
    return result.out


class Traffic:
    """Sends requests to both proxies in turn, each on a new connection and without retries."""

    def __init__(self) -> None:
        self.total = 0
        self.failures: Counter[tuple[str, str]] = Counter()
        self.version = ""
        self.done = threading.Event()
        self._step = ""

    def send(self) -> None:
        while not self.done.wait(REQUEST_INTERVAL_SECONDS):
            port = list(PROXY_PORTS.values())[self.total % len(PROXY_PORTS)]
            try:
                with closing(http.client.HTTPConnection(ADDRESSES["node-a"], port, timeout=30)) as connection:
                    connection.request("GET", "/")
                    response = connection.getresponse()
                    if response.status == 200:
                        self.version = response.read().decode()
                    else:
                        self.failures[self._step, str(response.status)] += 1
            except (OSError, http.client.HTTPException) as error:
                self.failures[self._step, repr(error)] += 1
            self.total += 1

    @contextmanager
    def during(self, step: str) -> Iterator[None]:
        self._step, enough = step, self.total + REQUESTS_PER_STEP
        yield
        until(lambda: self.total >= enough)

    def wait_for_version(self, version: int) -> None:
        until(lambda: self.version == str(version))


@contextmanager
def sending() -> Iterator[Traffic]:
    traffic = Traffic()
    thread = threading.Thread(target=traffic.send)
    thread.start()
    try:
        yield traffic
    finally:
        traffic.done.set()
        thread.join()


@pytest.fixture(scope="module")
def cluster() -> Iterator[tuple[Fleet, Process]]:
    with a_fleet() as fleet:
        server = fleet.server()
        for name, address in ADDRESSES.items():
            fleet.agent(name, "--address", address, "--capacity", "8", "--engine", "none")
            run(fleet, "wait", f"node/{name}")
        yield fleet, server


def statuses(fleet: Fleet, bundle: str) -> dict[str, dict[str, Any]]:
    jobs = json.loads(run(fleet, "get", "jobs", "-l", f"rmctl/bundle={bundle}", "-o", "json"))["items"]
    return {job["spec"]["jobName"]: job["status"] for job in jobs}


def wait_for_jobs(fleet: Fleet, bundle: str, reached: Callable[[dict[str, dict[str, Any]]], bool]) -> None:
    until(lambda: statuses(fleet, bundle), reached)


@pytest.mark.needs("nginx")
def test_no_request_fails_behind_nginx(cluster: tuple[Fleet, Process]) -> None:
    """One proxy shares a bundle with the web servers, and the other has its own bundle."""
    fleet, server = cluster
    apply_site(fleet, 1)
    apply(fleet, "edge", [proxy("edge", "site/web")])
    single = {"count": 1, "migrationStrategy": "overlap"}
    with sending() as traffic:
        with traffic.during("update"):
            apply_site(fleet, 2)
            traffic.wait_for_version(2)
        with traffic.during("a version that answers 503"):
            apply_site(fleet, 3, status=503, wait=False)
            until(
                lambda: run(fleet, "get", "jobs", "-o", "jsonpath={.items[*].status.conditions}"),
                lambda out: " 503" in out,
            )
        with traffic.during("a fix, and a server that is killed"):
            apply_site(fleet, 4, wait=False)
            traffic.wait_for_version(4)  # the first job is back, so the second one is waiting to stop
            server.popen.kill()
            server.popen.wait()
            fleet.server()
            run(fleet, "wait", "bundle/site")
        with traffic.during("drain"):
            node = next(job["node"] for job in statuses(fleet, "site").values() if job["node"] != "node-a")
            run(fleet, "drain", node)
            run(fleet, "uncordon", node)
        with traffic.during("migration"):
            run(fleet, "migrate", "site/web-2", "--wait")
        with traffic.during("lower count and update"):
            apply_site(fleet, 5, count=1)
            wait_for_jobs(fleet, "site", lambda jobs: jobs.keys() == {"web", "proxy"})
        with traffic.during("lower count"):
            apply_site(fleet, 5, count=2)
            apply_site(fleet, 5, **single)
            wait_for_jobs(fleet, "site", lambda jobs: jobs.keys() == {"web", "proxy"})
        with traffic.during("update with overlap"):
            apply_site(fleet, 6, **single)
            traffic.wait_for_version(6)
            wait_for_jobs(fleet, "site", lambda jobs: not jobs["web"].get("move"))
        with traffic.during("migration with overlap"):
            run(fleet, "migrate", "site/web", "--wait")
    assert traffic.failures == {}, f"of {traffic.total} requests"
    assert traffic.total >= 5000
    # nginx retries a refused connection on another server, which would hide a stop that came too early.
    assert [line for name in PROXY_PORTS for line in run(fleet, "logs", f"{name}/proxy").splitlines()] == []
    assert "ReloadTimedOut" not in run(fleet, "events")


def test_two_entries_that_list_each_other_both_start(cluster: tuple[Fleet, Process]) -> None:
    fleet, _ = cluster
    script = "trap 'cat peers' HUP; cat peers; while true; do sleep 1000 & wait; done"
    jobs = [
        {"jobName": name, "node": "node-a", "command": ["sh", "-c", script], "reloadSignal": "HUP",
         "files": {"peers": ready_list(other)}, "requirements": needs(port)}
        for name, other, port in (("left", "right", "18381"), ("right", "left", "18382"))
    ]  # fmt: skip
    apply(fleet, "pair", jobs)
    for name, port in (("left", 18382), ("right", 18381)):
        assert until(lambda name=name: run(fleet, "logs", f"pair/{name}")) == f"server {ADDRESSES['node-a']}:{port};\n"
