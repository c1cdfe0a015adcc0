"""Routes that move to another port or bundle fail no request, behind the real HAProxy."""

from __future__ import annotations

import json
from collections import Counter
from contextlib import closing, contextmanager

import pytest

from tests.architecture.tree import ROOT
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import a_document
from tests.support.lan import a_lan
from tests.support.traffic_clients import in_background
from tests.support.traffic_scenarios import HOST, OWN
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = [pytest.mark.needs("root", "ip", "haproxy"), pytest.mark.night, pytest.mark.timeout(600)]
APP = (ROOT / "tests/support/plain_app.py").read_text()


@pytest.fixture
def lan():
    with a_lan() as lan:
        lan.join("a", "edge=yes")
        lan.apply("edge", "edge", {"nodes": "edge=yes"})
        lan.set_certificate("lan", HOST)
        assert apply(lan, old=web(lan, 8101, OWN)).code == 0
        lan.wait(f"route/{HOST}", "Serving")
        yield lan


def web(lan, port, *routes, **fields):
    """The job has a second host port, on which nothing listens."""
    requirements = {"requiredCapacity": 0.1, "requiredHostPorts": [f"{port}/tcp", f"{port + 1}/tcp"]}
    command = ["/usr/bin/python3", "-Sc", APP, str(port), str(lan.directory)]
    return a_job_entry(command=command, routes=list(routes), requirements=requirements, **fields)


def apply(lan, *flags, **entries):
    documents = (a_document("bundle", name, a_bundle(entry, pool="default")) for name, entry in entries.items())
    return lan.rmctl("apply", "-f", "-", "--wait", *flags, stdin="\n---\n".join(map(json.dumps, documents)))


@contextmanager
def requests_succeed(lan, statuses=(200,)):
    results = Counter()

    def run(stop):
        while not stop.wait(0.05):
            try:
                with closing(lan.connect(lan.machines["a"].ip, HOST, TIMEOUT_SECONDS)) as connection:
                    connection.request("GET", "/")
                    results[connection.getresponse().status] += 1
            except OSError as error:
                results[repr(error)] += 1

    with in_background(run):
        yield
    assert set(results) == set(statuses), results


def test_a_route_that_moves_to_a_dead_port_keeps_serving(lan):
    with requests_succeed(lan):
        failed = apply(lan, old=web(lan, 8101, OWN | {"port": 8102}))
        assert failed.code == 8, failed.err
        assert f"{HOST} keeps its old port" in failed.err
        lan.ok("undo", "bundle/old", "--wait")


def test_a_route_moves_to_a_slow_bundle_without_a_gap_and_returns_if_that_fails(lan):
    with requests_succeed(lan):
        failing = web(lan, 8301, OWN) | {"command": ["no-such-program"]}
        assert apply(lan, "--undo-on-failure", old=web(lan, 8101), broken=failing).code == 8
        lan.wait(f"route/{HOST}", "Serving")
        assert lan.get(f"route/{HOST}")["spec"]["bundle"] == "old"
        moved = apply(lan, old=web(lan, 8101), new=web(lan, 8201, OWN, env={"DELAY": "5"}))
        assert moved.code == 0, moved.err
        lan.wait(f"route/{HOST}", "Serving")
        assert [place["port"] for place in lan.get(f"route/{HOST}")["spec"]["backends"]] == [8201]
        lan.ok("delete", "bundle/old")


def test_a_host_is_given_back_by_a_bundle_that_crashes(lan):
    with requests_succeed(lan):
        failed = apply(lan, old=web(lan, 8101), new=web(lan, 8201, OWN) | {"command": ["/bin/false"]})
        assert failed.code == 8, failed.err
        assert "rmctl undo bundle/old" in failed.err
        assert lan.rmctl("delete", "bundle/new").code == 3
        lan.ok("undo", "bundle/old", "--wait")
        lan.ok("delete", "bundle/new")
    assert lan.get(f"route/{HOST}")["spec"]["bundle"] == "old"


def test_a_host_returns_from_a_bundle_that_answers_only_errors(lan):
    with requests_succeed(lan, statuses={200, 500}):
        lan.ok("restart", "bundle/old", "--wait")  # the edge counts some requests meanwhile
        failed = apply(lan, old=web(lan, 8101), new=web(lan, 8201, OWN, env={"FAILING": "1"}))
    assert failed.code == 8, failed.err
    assert f"{HOST} leads to bundle/old again" in failed.err
    assert [place["port"] for place in lan.get(f"route/{HOST}")["spec"]["backends"]] == [8101]


def test_a_failed_release_that_renames_its_host_keeps_the_old_one(lan):
    renamed = web(lan, 8101, {"host": "new.test", "tls": False}) | {"command": ["/bin/false"]}
    assert apply(lan, old=renamed).code == 8
    lan.wait(f"route/{HOST}", "Serving")
    with closing(lan.connect(lan.machines["a"].ip, HOST, TIMEOUT_SECONDS)) as connection:
        connection.request("GET", "/")
        assert connection.getresponse().status == 200
