"""One compose file on three machines. The node `c` has Docker if that is installed, and the others have Podman."""

from __future__ import annotations

import re

import pytest

from tests.support.container_lan import IMAGE, LAN_PROGRAMS, a_container_lan, request_from, serving
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*LAN_PROGRAMS), pytest.mark.timeout(600)]
night = pytest.mark.night
FETCH = "timeout 3 wget -qO- {}"


def shop(db_node: str = "a", replicas: int = 3, page: str = "db") -> str:
    return f"""\
name: shop
x-rmctl: {{network: spread}}
services:
  db:
    {serving(page, 5432, 5433)}
    expose: [5432]
    networks: {{default: {{aliases: [postgres]}}}}
    x-rmctl: {{readiness: {{tcp: 5433}}}}
    deploy: {{placement: {{constraints: ["node.hostname == {db_node}"]}}}}
  migrate:
    image: {IMAGE}
    command: [wget, -qO-, "db:5432"]
    depends_on: {{db: {{condition: service_started}}}}
  web:
    {serving("web-$${RM_MEMBER:-1}", 3000)}
    expose: [3000]
    x-rmctl: {{readiness: {{http: /well, periodSeconds: 1}}}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    deploy: {{replicas: {replicas}}}
  worker:
    {serving("worker")}
    deploy: {{placement: {{constraints: ["node.hostname == b"]}}}}
"""


def bystander(*nodes: str) -> str:
    services = (f"  on-{node}:\n    {serving('other', 80)}\n    x-rmctl: {{node: {node}}}\n" for node in nodes)
    return f"name: other\nx-rmctl: {{network: spread}}\nservices:\n{''.join(services)}"


@pytest.fixture(scope="module")
def shared_lan():
    with a_container_lan() as lan:
        for name in "abc":
            lan.add_node(name, prefers_docker=name == "c")
        yield lan


@pytest.fixture
def lan(shared_lan):
    """Every test ends by checking that a deletion leaves no table."""
    yield shared_lan
    for project in ("default", "staging"):
        for bundle in {name.partition("/")[0] for name in shared_lan.statuses(project)}:
            shared_lan.ok("delete", f"bundle/{bundle}", "-n", project, "--wait")
    for name in "abc":
        until(lambda name=name: not shared_lan.tables(name))
        until(lambda name=name: not shared_lan.machines[name].run("ip route show root 10.213.0.0/16"))


def pages(lan, job: str, url: str, times: int = 6) -> set[str]:
    return set(lan.shell(job, f"for i in $(seq {times}); do {FETCH.format(url)}; done").splitlines())


def host_port(lan, job: str) -> int:
    return int(lan.statuses()[job]["ports"][0].removesuffix("/tcp"))


def test_a_name_reaches_another_node_and_nobody_else_does(lan):
    lan.deploy(
        f"""\
name: shop
x-rmctl: {{network: spread}}
services:
  db:
    {serving("db", 5432, 5433)}
    expose: [5432]
    x-rmctl: {{node: a}}
  worker:
    {serving("worker")}
    x-rmctl: {{node: b}}
"""
    )

    until(lambda: lan.shell("shop/worker", FETCH.format("db:5432")) == "db")
    assert "Connection refused" in lan.shell("shop/worker", FETCH.format("db:5433"))
    assert request_from(lan.machines["c"], f"{lan.machines['a'].ip}:{host_port(lan, 'shop/db')}") == "28"


@night
@pytest.mark.parametrize("db_node", ["a", "c"])
def test_members_spread_and_reach_each_other(lan, db_node):
    lan.deploy(shop(db_node))

    statuses = lan.statuses()
    assert statuses["shop/migrate"]["phase"] == "completed"
    assert {statuses[f"shop/{job}"]["node"] for job in ("web", "web-2", "web-3")} == set("abc")
    for job in ("web", "web-2", "web-3", "worker", "db"):
        assert lan.shell(f"shop/{job}", f"{FETCH.format('db:5432')}; {FETCH.format('postgres:5432')}") == "db\ndb"
    for job in ("web", "web-2", "web-3"):
        assert "Connection refused" in lan.shell(f"shop/{job}", FETCH.format("db:5433"))
    until(lambda: pages(lan, "shop/worker", "web:3000") == {"web-1", "web-2", "web-3"})
    assert pages(lan, "shop/worker", "web-2:3000") == {"web-2"}
    assert pages(lan, "shop/worker", "web-1:3000") == {"web-1"}

    lan.shell("shop/web-2", "rm /well")
    until(lambda: pages(lan, "shop/worker", "web:3000") == {"web-1", "web-3"})
    lan.shell("shop/web-2", "touch /well")

    worker = lan.instances()["shop/worker"]
    lan.deploy(shop(db_node, replicas=4))
    until(lambda: "web-4" in pages(lan, "shop/worker", "web:3000"))
    assert lan.instances()["shop/worker"] == worker


@night
def test_strangers_cannot_connect_and_projects_are_separate(lan):
    lan.deploy(shop())
    lan.deploy(shop(page="staging"), "-n", "staging")
    lan.deploy(bystander(*"abc"))
    a, port = lan.machines["a"], host_port(lan, "shop/db")

    assert lan.shell("shop/worker", FETCH.format("db:5432")) == "db"
    assert lan.shell("shop/worker", FETCH.format("db:5432"), "-n", "staging") == "staging"
    for node in "abc":
        assert lan.shell(f"other/on-{node}", FETCH.format(f"{a.ip}:{port}")) in ("", "Terminated")
    a.run("ip address add 203.0.113.2/24 dev eth0")
    lan.hub.run(f"ip address add 203.0.113.1/24 dev lan; ip route add 10.213.0.0/16 via {a.ip}")
    container = lan.shell("shop/db", "hostname -i").split()[0]
    assert request_from(a, f"{container}:5432") == "db"
    for url in (f"{a.ip}:{port}", f"203.0.113.2:{port}", f"{container}:5432", f"{container}:5433"):
        assert request_from(lan.hub, url) == "28"


@night
def test_connections_outlast_the_server_the_agent_and_the_table(lan):
    one_connection = "while sleep 0.2; do echo old; done | nc db 7000; echo closed"
    new_connections = "while sleep 0.5; do wget -qO- db:5432 || echo failed; done"
    lan.deploy(
        f"""\
name: shop
x-rmctl: {{network: spread}}
services:
  db:
    image: {IMAGE}
    init: true
    command: [sh, -c, "echo new >/index.html; httpd -p 5432 -h /; exec nc -ll -p 7000 -e cat"]
    expose: [5432, 7000]
    x-rmctl: {{node: a, readiness: {{tcp: 7000}}}}
  worker:
    image: {IMAGE}
    init: true
    command: [sh, -c, "({one_connection}) >>/results & ({new_connections}) >>/results"]
    depends_on: [db]
    x-rmctl: {{node: b}}
"""
    )
    before = lan.instances()

    def wait_for_more() -> None:
        counts = [int(lan.shell("shop/worker", f"grep -c {kind} /results")) for kind in ("old", "new")]
        for kind, count in zip(("old", "new"), counts, strict=True):
            until(lambda kind=kind, count=count: int(lan.shell("shop/worker", f"grep -c {kind} /results")) > count)

    wait_for_more()
    lan.serving.popen.terminate()
    lan.serving.popen.wait()
    for name in "ab":
        lan.stop_agent(name)
    lan.start_server()
    for name in "ab":
        lan.start_agent(name)

    until(lambda: lan.rmctl("exec", "shop/worker", "--", "true").code == 0)
    wait_for_more()
    assert set(lan.shell("shop/worker", "cat /results").split()) == {"old", "new"}
    for name in "ab":
        [table] = lan.tables(name)
        lan.machines[name].run(f"nft delete {table}")
        until(lambda name=name: lan.tables(name))
    assert lan.shell("shop/worker", FETCH.format("db:5432")) == "new"
    assert lan.instances() == before


def with_cache(volume: str) -> str:
    return f"""\
name: shop
x-rmctl: {{network: spread}}
volumes: {{data: {{}}}}
services:
  cache:
    {serving("cache", 6379)}
    expose: [6379]
    volumes: [{volume}]
    deploy: {{placement: {{constraints: ["node.labels.role != client"]}}}}
  worker:
    {serving("worker")}
    x-rmctl: {{node: b}}
"""


@night
@pytest.mark.needs("rsync")
@pytest.mark.parametrize("volume", ["", "data:/data"])
def test_a_member_moves_without_restarting_its_clients(lan, volume):
    lan.ok("label", "node/b", "role=client", "--overwrite")
    lan.deploy(with_cache(volume))
    before = lan.instances()
    source = before["shop/cache"][0]
    lan.shell("shop/cache", "echo kept >/data/file")

    lan.ok("drain", source, *(["--move-volumes"] if volume else []))
    until(lambda: lan.instances()["shop/cache"][0] not in (source, None))
    until(lambda: lan.shell("shop/worker", FETCH.format("cache:6379")) == "cache")
    lan.ok("uncordon", source)

    assert lan.instances()["shop/worker"] == before["shop/worker"]
    assert (lan.shell("shop/cache", "cat /data/file") == "kept") == bool(volume)


@night
def test_the_switch_keeps_the_data_in_both_directions(lan):
    spread = with_cache("data:/data").replace("    x-rmctl: {node: b}\n", "")
    private = spread.replace("x-rmctl: {network: spread}\n", "")
    lan.deploy(private)
    lan.shell("shop/cache", "echo both >/data/switched")

    for text in (spread, private):
        lan.deploy(text)
        until(lambda: lan.shell("shop/worker", FETCH.format("cache:6379")) == "cache")
        assert lan.shell("shop/cache", "cat /data/switched") == "both"


@night
def test_a_backup_replica_reaches_only_its_own_jobs(lan):
    def entry(name: str, *ports: str) -> dict:
        command = ["sh", "-c", "echo $RM_RUNTIME_ROLE >/index.html; exec httpd -f -p 80 -h /"]
        requirements = {"requiredCapacity": 0.1, "requiredHostPorts": list(ports)}
        return {
            "jobName": name,
            "image": IMAGE,
            "command": command,
            "stopGraceSeconds": 0,
            "requirements": requirements,
        }

    jobs = [entry("db", "127.0.0.1:21000:80/tcp"), entry("app")]
    lan.apply("bundle", "pair", {"network": "spread", "resiliencePolicy": {}, "jobs": jobs}, "--wait")

    for role in ("primary", "backup"):
        until(lambda role=role: pages(lan, f"pair/{role}/app", "db:80") == {role})


@night
def test_a_node_that_is_cut_off_gets_no_more_connections(lan):
    lan.deploy(shop())
    member = next(name for name, (node, _) in lan.instances().items() if node == "c" and "web" in name)

    lan.cut("c")
    try:
        until(lambda: all(re.fullmatch(r"web-\d", page) for page in pages(lan, "shop/worker", "web:3000 || echo lost")))
        lan.ok("node", "lost", "c")
        until(lambda: lan.instances()[member][0] in ("a", "b"))
        until(lambda: pages(lan, "shop/worker", "web:3000 || echo lost") == {"web-1", "web-2", "web-3"})
    finally:
        lan.heal("c")


@night
def test_a_firewall_between_the_nodes_is_named(lan):
    lan.machines["a"].run(
        "nft 'table inet own { chain forward { type filter hook forward priority 0; policy drop; }; }'"
    )
    try:
        assert lan.compose(with_cache("").replace("node.labels.role != client", "node.hostname == a")).code == 0
        until(lambda: lan.ready("bundle/shop").get("message", ""), lambda text: "a firewall is blocking it" in text)
        assert re.search(
            r"FAIL +network +bundle/shop on b: cannot connect to shop/primary/cache", lan.rmctl("doctor").out
        )
    finally:
        lan.machines["a"].run("nft delete table inet own")
    lan.wait("bundle/shop", "AllRunning")


@night
def test_a_fleet_of_one_node():
    with a_container_lan() as lan:
        lan.add_node("b")
        output = lan.deploy(shop(db_node="b"))

        assert re.search(r"shop/db is published on 127.0.0.1:\d+ \(only from node b and the bundle's jobs\)", output)
        assert lan.statuses()["shop/migrate"]["phase"] == "completed"
        assert lan.shell("shop/web-2", FETCH.format("postgres:5432")) == "db"
        assert "Connection refused" in lan.shell("shop/worker", FETCH.format("db:5433"))
        until(lambda: pages(lan, "shop/worker", "web:3000") == {"web-1", "web-2", "web-3"})
