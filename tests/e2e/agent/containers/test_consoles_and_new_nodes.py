"""`run --like` on a bundle's network, and a restart after nodes have joined, on three machines with Podman."""

from __future__ import annotations

import json

import pytest

from tests.support.container_lan import IMAGE, LAN_PROGRAMS, a_container_lan, serving
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*LAN_PROGRAMS), pytest.mark.timeout(600), pytest.mark.night]
FETCH = "timeout 5 wget -qO- {}"


@pytest.fixture(scope="module")
def shared_lan():
    with a_container_lan() as lan:
        for name in "abc":
            lan.add_node(name)
        yield lan


@pytest.fixture
def lan(shared_lan):
    yield shared_lan
    for project in ("default", "staging"):
        for bundle in {name.partition("/")[0] for name in shared_lan.statuses(project)}:
            shared_lan.ok("delete", f"bundle/{bundle}", "-n", project, "--wait")


def await_page(lan, job: str, url: str, page: str) -> None:
    until(lambda: lan.rmctl("exec", job, "--", *FETCH.format(url).split()), lambda result: result.out.strip() == page)


def shop(network: str) -> str:
    return f"""\
name: shop
x-rmctl: {{network: {network}}}
services:
  db:
    {serving("db", 5432)}
    expose: [5432]
    x-rmctl: {{node: a}}
  worker:
    {serving("worker", 80)}
    expose: [80]
    x-rmctl: {{node: {"b" if network == "spread" else "a"}}}
  web:
    image: {IMAGE}
    command: ["false"]
    restart: always
    expose: [3000]
    x-rmctl: {{node: {"c" if network == "spread" else "a"}}}
"""


@pytest.mark.parametrize("network", ["private", "spread"])
def test_a_console_reaches_the_database_while_the_app_crashes(lan, network):
    assert lan.compose(shop(network)).code == 0
    until(lambda: lan.statuses().get("shop/web", {}).get("lastExit"))
    until(lambda: {lan.statuses()[job]["phase"] for job in ("shop/db", "shop/worker")} == {"running"})
    await_page(lan, "shop/worker", "db:5432", "db")
    await_page(lan, "shop/db", "worker:80", "worker")
    before = {job: lan.instances()[job] for job in ("shop/db", "shop/worker")}

    script = f"{FETCH.format('db:5432')}; {FETCH.format('worker:80')}"
    result = lan.rmctl("run", "--like=shop/web", "--", "sh", "-c", script)
    assert (result.code, result.out) == (0, "db\nworker\n"), result
    assert "without" not in result.err

    serve = "echo guest >/index.html; httpd -p 3000 -h /; trap exit TERM; sleep 9999 & wait"
    node = before["shop/worker"][0]
    lan.ok("run", "--like=shop/web", "--name=console", f"--node={node}", "--detach", "--", "sh", "-c", serve)
    await_page(lan, "console/run", "127.0.0.1:3000", "guest")
    assert lan.shell("console/run", FETCH.format("db:5432")) == "db"
    for name in ("web", "run"):
        assert "guest" not in lan.shell("shop/worker", FETCH.format(f"{name}:3000"))
    assert {job: lan.instances()[job] for job in before} == before

    entry = json.loads(lan.ok("get", "bundle/console", "-o", "json"))["spec"]["jobs"][0]
    entry["command"] = ["sh", "-c", "grep -w db /etc/hosts || echo no db"]
    other = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "console"}, "spec": {"jobs": [entry]}}
    (path := lan.directory / "other.json").write_text(json.dumps(other))
    lan.ok("apply", "-f", str(path), "-n", "staging", "--wait")
    until(lambda: "no db" in lan.ok("logs", "console/run", "-n", "staging"))

    if network == "private":
        result = lan.rmctl("run", "--like=shop/web", "--node=b", "--", "true")
        assert result.code == 0
        assert "without the network of job/shop/primary/web: to join it, use --node a" in result.err


def test_a_restart_spreads_the_members_and_leaves_the_data(lan):
    for name in "bc":
        lan.ok("cordon", name)
    lan.deploy(
        f"""\
name: shop
x-rmctl: {{network: spread}}
services:
  db:
    {serving("db", 5432)}
    expose: [5432]
    volumes: ["data:/data"]
  web:
    {serving("web", 3000)}
    expose: [3000]
    deploy: {{replicas: 3}}
volumes: {{data: {{}}}}
"""
    )
    lan.shell("shop/db", "echo kept >/data/row")
    for name in "bc":
        lan.ok("uncordon", name)
    members = ("shop/web", "shop/web-2", "shop/web-3")
    old = {job: status["instanceId"] for job, status in lan.statuses().items()}
    running = []

    def is_replaced() -> bool:
        statuses = lan.statuses()
        running.append(sum(statuses[job]["phase"] == "running" for job in members))
        return all(each["phase"] == "running" and each["instanceId"] != old[job] for job, each in statuses.items())

    lan.ok("restart", "bundle/shop")
    until(is_replaced, timeout=200)

    statuses = lan.statuses()
    assert sorted(statuses[job]["node"] for job in members) == ["a", "b", "c"]
    assert min(running) >= 2
    for job in members:
        await_page(lan, job, "db:5432", "db")
    assert (statuses["shop/db"]["node"], lan.shell("shop/db", "cat /data/row")) == ("a", "kept")
