"""Deploys that fail no request, behind the real HAProxy, by apps without a SIGTERM handler."""

from __future__ import annotations

import json
import shutil
import sys
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPException
from itertools import count
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from tests.architecture.tree import ROOT
from tests.support import database_site
from tests.support.builders import a_bundle, a_job_entry
from tests.support.container_nodes import NETWORK_PROGRAMS, a_container_node
from tests.support.fleet import Fleet
from tests.support.http_serving import a_document
from tests.support.lan import a_lan
from tests.support.traffic_clients import in_background
from tests.support.traffic_scenarios import HOST, OWN
from tests.support.waiting import TIMEOUT_SECONDS, until

pytestmark = [pytest.mark.needs("root", "ip", "haproxy"), pytest.mark.timeout(900)]
APP = (ROOT / "tests/support/plain_app.py").read_text()
WEB, ROUTE = "job/shop/primary/web", f"route/{HOST}"
WAIT = ("--wait", "--timeout=90s")
CONTAINER = pytest.param("container", marks=[pytest.mark.night, pytest.mark.needs(*NETWORK_PROGRAMS, "postgres")])


class Site:
    """Two edge nodes, which also run the app."""

    def __init__(self, lan, stack, engines):
        self.lan, self.directory = lan, lan.directory / "app"
        self.has_image = bool(engines)
        self.bundle, self.stop_signal = {}, "SIGTERM"
        self.directory.mkdir()
        self.directory.chmod(0o777)
        flags, self.engines = dict.fromkeys("ab", ()), {}
        for name in engines:
            machine = lan.add_machine(name)
            engine = self.engines[name] = stack.enter_context(a_container_node(machine.ip, enter=machine.enter))
            engine.podman("load", stdin=database_site.image_archive())
            flags[name] = ("--engine", f"unix:{engine.socket}", "--share=/usr", f"--share={self.directory}")
        if engines:
            stack.callback(Fleet.end, lan)  # while the engines are still there to stop the jobs
        self.edges = [lan.join(name, "edge=yes", flags=flags[name]).ip for name in "ab"]
        lan.apply("edge", "edge", {"nodes": "edge=yes"})
        lan.set_certificate("lan", HOST)

    def deploy(self, version, *, wait=True, **entry):
        self.lan.apply("bundle", "shop", self._bundle({"VERSION": str(version)}, entry), *WAIT if wait else ())
        if wait:
            self.lan.wait(ROUTE, "Serving")

    def try_release(self, env, flags=("--undo-on-failure", *WAIT), **entry):
        manifest = json.dumps(a_document("bundle", "shop", self._bundle(env, entry)))
        return self.lan.rmctl("apply", "-f", "-", *flags, stdin=manifest)

    def _bundle(self, env, entry):
        fields = {"command": ["/usr/bin/python3", "-Sc", APP, "8101", str(self.directory)], "routes": [OWN]}
        port = "8101/tcp"
        if self.has_image:
            port, fields["command"][3:] = "8101:8000/tcp", ("8000", "/app")
            container = {"volumes": {"/usr": "/usr:ro", "/app": str(self.directory)}, "init": True}
            fields |= {"image": database_site.IMAGE, "container": container | {"stopSignal": self.stop_signal}}
        fields |= {"env": env, "readiness": {"tcp": 8101, "periodSeconds": 0.2}}
        job = a_job_entry(
            requirements={"requiredCapacity": 0.1, "requiredHostPorts": [port]},
            **fields | entry,
        )
        return a_bundle(job, pool="default", **self.bundle)

    def send(self, number, path="/"):
        """Send a POST through one of the edge nodes, and return its connection."""
        connection = self.lan.connect(self.edges[number % 2], HOST, TIMEOUT_SECONDS)
        connection.request("POST", path, b"%d" % number)
        return connection

    def posts(self):
        path = self.directory / "posts"
        return sorted(map(int, path.read_text().split())) if path.exists() else []

    def restart_behind_a_hold(self, version, **entry):
        """Return once the new instance is running, but is being kept from becoming ready."""
        before = self.lan.get(WEB)["status"]["instanceId"]
        (self.directory / "pause").touch()
        self.deploy(version, wait=False, **entry)
        until(lambda: self.lan.get(WEB)["status"], lambda job: job.get("pid") and job.get("instanceId") != before)
        assert self.lan.ready(ROUTE)["reason"] == "Holding"


@contextmanager
def a_site(engines):
    with a_lan() as lan, ExitStack() as stack:
        yield Site(lan, stack, engines)


@pytest.fixture(params=["process", CONTAINER])
def site(request):
    with a_site("ab" if request.param == "container" else "") as site:
        yield site


def status_of(connection):
    with closing(connection):
        return connection.getresponse().status


@contextmanager
def steady_clients(site, *paths, method="POST", pause_seconds=0.02, timeout_seconds=TIMEOUT_SECONDS):
    """Yield each request's status or error, by its number. A client keeps its connection, and never retries."""
    numbers, results = count(), {}

    def run(stop, ip, path):
        connection = None
        while not stop.wait(pause_seconds):
            number = next(numbers)
            try:
                if connection is None or connection.sock is None:
                    connection = site.lan.connect(ip, HOST, timeout_seconds)
                connection.request(method, path, b"%d" % number if method == "POST" else None)
                response = connection.getresponse()
                response.read()
                results[number] = response.status
            except (OSError, HTTPException) as error:
                results[number] = repr(error)
                if connection is not None:
                    connection.close()
        if connection is not None:
            connection.close()

    with ExitStack() as clients:
        for ip in site.edges:
            for path in paths:
                clients.enter_context(in_background(lambda stop, ip=ip, path=path: run(stop, ip, path)))
        yield results


def test_a_lone_job_finishes_its_open_request_and_its_successor_serves_the_held_ones(site):
    site.deploy(1)
    slow = site.send(0, "/6")
    until(site.posts)
    site.restart_behind_a_hold(2, routes=[OWN | {"holdSeconds": 60}])
    assert status_of(slow) == 200
    held = [site.send(2 * number) for number in range(1, 501)]
    site.send(1).close()  # a client that gives up
    assert site.posts() == [0]
    (site.directory / "pause").unlink()
    assert Counter(map(status_of, held)) == {200: 500}
    assert (site.posts(), (site.directory / "twice").exists()) == (list(range(0, 1001, 2)), False)


@pytest.mark.night
def test_updates_a_restart_and_a_drain_fail_no_request(site):
    site.bundle["persistentVolumes"] = False  # both nodes have the host directory, which would otherwise pin the job
    site.deploy(0)
    with steady_clients(site, "/", "/3") as results:
        for version in (1, 2, 3):
            site.deploy(version)
        site.lan.ok("restart", "shop", *WAIT)
        site.lan.ok("drain", site.lan.get(WEB)["status"]["node"], *WAIT)
        site.lan.wait(ROUTE, "Serving")
        until(lambda: len(results) >= 500)
    assert Counter(results.values()) == {200: len(results)}
    assert (site.posts(), (site.directory / "twice").exists()) == (sorted(results), False)
    assert "ConnectionsCut" not in site.lan.ok("events")


@pytest.mark.night
def test_three_handovers_fail_no_request():
    with a_site("") as site:
        lan = site.lan
        program = (ROOT / "tests/support/handover_app.py").read_text()
        entry = {"command": [sys.executable, "-c", program], "migrationStrategy": "handover"}
        site.deploy(1, **entry)

        def await_more_requests():
            until(lambda: lan.get(WEB)["status"], lambda job: not job.get("move"))
            goal = len(results) + 20
            until(lambda: len(results) >= goal)

        with steady_clients(site, "/", "/", method="GET", pause_seconds=0.2) as results:
            await_more_requests()
            lan.ok("migrate", WEB, "--wait")
            await_more_requests()
            site.deploy(2, **entry)
            await_more_requests()
            node = lan.get(WEB)["status"]["node"]
            lan.ok("interrupt", node)
            until(lambda: lan.get(WEB)["status"], lambda job: job["node"] != node)
            await_more_requests()
        assert Counter(results.values()) == {200: len(results)}
        with closing(lan.connect(site.edges[0], HOST, TIMEOUT_SECONDS)) as connection:
            connection.request("GET", "/")
            assert int(connection.getresponse().read()) == len(results) + 1


@pytest.mark.night
def test_a_plain_release_that_fails_requests_falls_back_until_it_is_promoted():
    with a_site("") as site:
        lan = site.lan
        site.deploy(1)
        with steady_clients(site, "/", method="GET", pause_seconds=0.2) as results:
            until(lambda: len(results) >= 150)
            result = site.try_release({"FAILING": "1"}, WAIT)
            assert result.code == 8, result
            assert "shop/primary/web is falling back to generation 1, while generation 2 is wanted" in result.err
            until(lambda: list(results.values())[-10:], lambda latest: latest == [200] * 10)
            assert lan.get("bundle/shop")["spec"]["jobs"][0]["env"] == {"FAILING": "1"}
            lan.ok("promote", "shop", *WAIT)
            until(lambda: list(results.values())[-10:], lambda latest: latest == [500] * 10)


@pytest.mark.night
@pytest.mark.needs(*NETWORK_PROGRAMS, "postgres")
def test_a_container_that_listens_elsewhere_falls_back_unless_a_new_image_has_opened_its_data():
    with a_site("a") as site:
        lan, flags = site.lan, ("--wait", "--timeout=150s")
        fields = {"readiness": None, "container": {"volumes": {"/usr": "/usr:ro", "/app": "data"}, "init": True}}
        site.deploy(1, **fields)
        until(lambda: [check["state"] for check in lan.get(ROUTE)["spec"]["checks"].values()] == ["Reached"])
        result = site.try_release({"PORT": "3000"}, flags, **fields)
        assert result.code == 8, result
        assert "it is listening only on 0.0.0.0:3000; shop/primary/web is falling back" in result.err
        lan.wait(ROUTE, "Serving")
        assert lan.fetch(site.edges[0], HOST)[0] == 200

        site.engines["a"].podman("tag", database_site.IMAGE, "localhost/newer:2")
        assert site.try_release({}, flags, **fields, image="localhost/newer:2", command=["/usr/bin/false"]).code == 8
        until(lambda: lan.get(WEB)["status"].get("consecutiveFailures", 0) >= 3)
        assert lan.get(WEB)["spec"]["image"] == "localhost/newer:2"
        assert "will not fall back, because the new version may have converted" in lan.ready("bundle/shop")["message"]


@pytest.mark.night
def test_releases_that_fail_requests_halt_at_the_first_of_three_jobs_and_are_undone():
    with a_site("") as site:
        lan = site.lan
        lan.join("c")
        site.deploy(1, count=3)
        others = {job: lan.get(job)["status"]["instanceId"] for job in (f"{WEB}-2", f"{WEB}-3")}
        with steady_clients(site, "/", method="GET", pause_seconds=0.2) as results:  # ten requests per second
            for failing in ("1", "0.5"):
                result = site.try_release({"FAILING": failing}, count=3)
                assert result.code == 8, result
                assert "shop/primary/web: the new version answered" in result.err
                lan.ok("wait", "bundle/shop")
                assert lan.get(WEB)["spec"]["env"] == {"VERSION": "1"}
        assert {job: lan.get(job)["status"]["instanceId"] for job in others} == others
        assert set(results.values()) == {200, 500}


@pytest.mark.night
def test_releases_that_answer_nothing_halt_at_the_first_of_three_jobs_and_are_undone():
    with a_site("") as site:
        lan = site.lan
        lan.join("c")
        site.bundle = {"update": {"readyTimeoutSeconds": 25}}
        site.deploy(1, count=3, readiness=None)
        others = {job: lan.get(job)["status"]["instanceId"] for job in (f"{WEB}-2", f"{WEB}-3")}

        def read_check_states():
            return {check["state"] for check in lan.get(ROUTE)["spec"].get("checks", {}).values()}

        def visit(stop):
            while not stop.wait(0.2):
                with suppress(OSError), closing(lan.connect(site.edges[0], HOST, 1)) as connection:
                    connection.request("GET", "/")
                    connection.getresponse().read()

        releases = [
            ({"PORT": "8102"}, ":8102"),
            ({"ADDRESS": "127.0.0.1"}, "it is listening only on 127.0.0.1:8101"),
            ({"HANGING": "1"}, "unanswered"),
        ]
        with in_background(visit):
            for env, message in releases:
                # A rollout waits for the edge only if the edge has reached the job before.
                until(read_check_states, lambda states: states == {"Reached"})
                result = site.try_release(env, count=3, readiness=None)
                assert result.code == 8, result
                assert message in result.err
                lan.ok("wait", "bundle/shop", "--timeout=90s")
                assert lan.get(WEB)["spec"]["env"] == {"VERSION": "1"}
        assert {job: lan.get(job)["status"]["instanceId"] for job in others} == others


@pytest.mark.night
@pytest.mark.needs(*NETWORK_PROGRAMS, "postgres")
def test_a_slow_container_without_a_probe_fails_no_request_even_behind_a_long_one():
    with a_site("a") as site:
        site.stop_signal = "SIGWINCH"  # the app ignores it, so every stop takes the whole grace period

        def deploy(version):
            site.deploy(version, readiness=None, env={"VERSION": version, "DELAY": "8"})

        deploy("1")
        with steady_clients(site, "/", method="GET", pause_seconds=0.2, timeout_seconds=150) as results:
            for method, path in (("POST", "/90"), ("GET", "/endless")):
                with closing(site.lan.connect(site.edges[0], HOST, TIMEOUT_SECONDS)) as long:
                    long.request(method, path)
                    deploy(path)
            until(lambda: len(results) >= 100)
        assert Counter(results.values()) == {200: len(results)}


@pytest.mark.night
def test_the_automatic_undo_of_a_lone_job_that_exits_fails_no_request():
    with a_site("") as site:
        site.deploy(1)
        with steady_clients(site, "/", method="GET", pause_seconds=0.2) as results:
            assert site.try_release({}, command=["/bin/false"]).code == 8
            site.lan.wait(ROUTE, "Serving")
        assert set(results.values()) == {200}


@pytest.mark.night
def test_held_requests_fail_when_the_replacement_exits_and_a_stop_waits_only_as_long_as_needed(site):
    site.deploy(1, drainSeconds=1)
    endless = site.send(0, "/600")
    until(site.posts)
    site.restart_behind_a_hold(2, drainSeconds=1, routes=[OWN | {"holdSeconds": 60}])
    assert (status_of(endless), "with 1 connection still open" in site.lan.ok("events")) == (502, True)
    held = [site.send(number) for number in range(1, 21)]
    for connection in held:
        connection.sock.settimeout(20)  # well before the hold would time out
    (site.directory / "fail").touch()
    (site.directory / "pause").unlink()
    assert (Counter(map(status_of, held)), site.posts()) == ({503: 20}, [0])

    (site.directory / "fail").unlink()
    patient = {"drainSeconds": 600, "routes": [OWN | {"holdSeconds": 0}]}
    site.deploy(3, **patient)
    with closing(site.send(21)) as idle:
        idle.getresponse().read()
        site.deploy(4, **patient)


@pytest.mark.night
@pytest.mark.needs(*NETWORK_PROGRAMS, "postgres")
def test_the_web_app_example_fails_no_request_without_its_sigterm_handler():
    with a_site("a") as site:
        lan = site.lan
        lan.join("c")
        example = Path(shutil.copytree(ROOT / "examples/14-web-app", lan.directory / "example"))
        lines = (example / "app.py").read_text().splitlines(keepends=True)
        (example / "app.py").write_text("".join(line for line in lines if "SIGTERM" not in line))
        bundle = YAML(typ="safe").load(example / "app.yaml")
        database, web = bundle["spec"]["jobs"]
        start = "initdb -NU postgres; echo host all all all trust > /data/pg_hba.conf; exec postgres -h '*' -k /tmp"
        volumes = {"/data": "pg", "/usr": "/usr:ro"}  # the machine's PostgreSQL stands in for the public image
        database |= {"image": database_site.IMAGE, "command": ["sh", "-c", start], "container": {"volumes": volumes}}

        def apply(**fields):
            web.update(fields)
            (example / "app.yaml").write_text(json.dumps(bundle))
            lan.ok("apply", "-f", str(example / "app.yaml"), *WAIT)

        def web_jobs():
            jobs = json.loads(lan.ok("get", "jobs", "-o", "json"))["items"]
            return [job for job in jobs if job["spec"]["jobName"].startswith("web")]

        lan.ok("secret", "set", "visits", "password", stdin="not-checked")
        apply(routes=[OWN])
        lan.wait(ROUTE, "Serving")
        visits = steady_clients(site, "/", method="GET", pause_seconds=0.2)
        with visits as counted, steady_clients(site, "/healthz", method="GET") as checks:
            apply(env=web["env"] | {"VERSION": "2"})
            lan.ok("undo", "bundle/visits", *WAIT)
            del web["env"]["VERSION"]
            lan.ok("drain", max(job["status"]["node"] for job in web_jobs()), *WAIT)
            apply(count=1)
            until(lambda: len(web_jobs()) == 1)
            until(lambda: len(counted) + len(checks) >= 5000, timeout=300)
        results = [*counted.values(), *checks.values()]
        assert Counter(results) == {200: len(results)}
