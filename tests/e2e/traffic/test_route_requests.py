"""A route's requests are logged and counted by real agents and HAProxy, and only its project can see them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from unittest.mock import patch

import psutil
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support import traffic_scenarios as scenarios
from tests.support.default_pool import fetch
from tests.support.fleet import CliResult
from tests.support.lan import SERVER, Lan, a_lan
from tests.support.traffic_clients import a_site
from tests.support.traffic_scenarios import HOST, OWN
from tests.support.waiting import until

pytestmark = [pytest.mark.needs("root", "ip", "haproxy"), pytest.mark.timeout(600)]
ROUTE, PROXY = f"route/{HOST}", "rmctl-edge/primary/a"


@pytest.fixture
def lan() -> Iterator[Lan]:
    with a_lan("--http", "https://127.0.0.1:7444") as lan:
        yield lan


def send(lan: Lan, node: str, *paths: str, method: str = "GET") -> Counter[int]:
    statuses = Counter()
    while statuses.total() < len(paths):
        with closing(lan.connect(lan.machines[node].ip, HOST, timeout=30)) as connection:
            while connection.sock and statuses.total() < len(paths):  # a reload closes it after a response
                connection.request(method, paths[statuses.total()])
                (response := connection.getresponse()).read()
                statuses[response.status] += 1
    return statuses


def counted(lan: Lan, metric: str = "rm_route_requests_total", label: str = "code") -> Counter[str]:
    totals = Counter()
    for family in text_string_to_metric_families(lan.ok("metrics")):
        for sample in (sample for sample in family.samples if sample.name == metric):
            totals[sample.labels[label]] += sample.value
    return +totals


def as_member_of(lan: Lan, project: str, *commands: str) -> list[CliResult]:
    token = lan.ok("config", "token", project, "--role=admin", "-p", project).strip()
    access = {"RMCTL_SERVER": "https://127.0.0.1:7444", "RMCTL_AUTHORITY": str(lan.directory / "tls/ca.pem")}
    with patch.dict(lan.environment, access, RMCTL_TOKEN=token), lan.on(lan.hub):
        return [lan.rmctl(*command.split()) for command in commands]


def test_requests_are_visible_to_their_project_alone(lan: Lan) -> None:
    lan.join("a", "edge=yes")
    lan.apply("edge", "edge", {"nodes": "edge=yes"})
    lan.set_certificate("lan", HOST)
    lan.apply("bundle", "shop", a_site(OWN))
    lan.wait(ROUTE, "Serving")
    assert send(lan, "a", "/private?key=1", "/b", "/c") + send(lan, "a", "/d", method="PUT") == {200: 3, 501: 1}
    until(lambda: counted(lan), lambda totals: totals == {"2xx": 3, "5xx": 1})
    assert counted(lan, "rm_route_request_seconds_bucket", "le")["+Inf"] == 4

    own, table, proxy = as_member_of(lan, "default", f"logs {ROUTE}", "get routes", f"logs {PROXY}")
    first = rf'\S+Z a shop/primary/web 200 \d+ms \d+B -- x1 {SERVER} GET "/private"'
    assert (bool(re.fullmatch(first, own.out.splitlines()[0])), len(own.out.splitlines())) == (True, 4), own
    row = dict(zip(*(line.split() for line in table.out.splitlines()), strict=False))
    assert (float(row["REQ/S"].lstrip("<")) > 0, row["5XX"], row["P95"][0]) == (True, "25%", "<")
    assert (proxy.code, "not limited to projects" in proxy.err, proxy.out) == (3, True, "")
    stored = fetch(lan, "/ui/job/rmctl-edge.primary.a")
    # The page shows only the last lines, and the master and the old worker log a reload in any order.
    assert ("[NOTICE]" in stored, "/private" in stored) == (True, False)
    assert re.search(r"shop/primary/web +\S+ +25%", lan.ok("describe", ROUTE))
    results = as_member_of(lan, "other", f"logs {ROUTE} -p default", f"describe {ROUTE} -p default", "metrics")
    assert [(result.code, result.out) for result in results] == [(3, "")] * 3

    follower = lan.background("logs", ROUTE, "-f", "--tail", "1")
    lan.apply("edge", "edge", {"nodes": "edge=yes", "requestLog": False})
    until(lambda: send(lan, "a", "/e") and lan.ok("logs", ROUTE, "--tail", "1"), lambda line: " - GET -" in line)
    assert " 200 " in follower.stdout.readline()

    lan.ok("delete", "bundle/shop", "--wait")
    assert follower.wait(60) == 0
    lan.ok("apply", "-f", "-", "-p", "other", stdin=scenarios.document("shop", a_site({"host": HOST})))
    until(lambda: lan.rmctl("get", ROUTE, "-p", "other").code == 0)
    assert (lan.ok("logs", ROUTE, "--all", "-p", "other"), counted(lan)) == ("", {})


@pytest.mark.night
def test_sixty_thousand_requests_across_a_rollout_are_counted(lan: Lan) -> None:
    for name in "ab":
        lan.join(name, "edge=yes")
    scenarios.start_site(lan)
    with ThreadPoolExecutor(4) as pool:
        batches = [pool.submit(send, lan, "ab"[number % 2], *["/"] * 500) for number in range(110)]
        batches[8].result()
        lan.apply("bundle", "shop", a_site(OWN, port="8101+", count=2, version="v2"), "--wait")
        batches += [pool.submit(send, lan, node, *["/"] * 2500) for node in "ab"]
        assert sum((batch.result() for batch in batches), Counter()) == {200: 60_000}
    lines = [line.split() for line in lan.ok("logs", ROUTE, "--all").splitlines()]
    logged = sum(int(line[7].removeprefix("x")) for line in lines)
    until(lambda: counted(lan), lambda totals: totals == {"2xx": logged})
    print(logged, "requests from", len(lines), "lines")
    assert logged == pytest.approx(60_000, rel=0.02)
    assert {line[1] for line in lines} == {"a", "b"}


@pytest.mark.night
def test_a_frozen_proxy_is_not_ready(lan: Lan) -> None:
    lan.join("a", "edge=yes")
    lan.apply("edge", "edge", {"nodes": "edge=yes"})
    lan.set_certificate("lan", HOST)
    lan.apply("bundle", "shop", a_site(OWN))
    lan.wait(ROUTE, "Serving")
    master = psutil.Process(int(lan.ok("get", f"job/{PROXY}", "-o", "jsonpath={.status.pid}")))
    workers = master.children(recursive=True)
    try:
        for worker in workers:
            worker.suspend()
        lan.wait(ROUTE, "NoEdge")
    finally:
        for worker in workers:
            with suppress(psutil.NoSuchProcess):
                worker.resume()
    lan.wait(ROUTE, "Serving")
