"""Failover, addresses and routes with the real HAProxy, nginx, keepalived and pebble, in network namespaces.

The time limits are checked by `./dev bench traffic`.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sqlite3
import time
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from threading import Event

import pytest
from ruamel.yaml import YAML

from rmctl.resources.instants import instant
from tests.architecture.tree import ROOT
from tests.support import database_site
from tests.support import traffic_scenarios as scenarios
from tests.support.builders import a_bundle, a_job_entry
from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, a_container_node
from tests.support.fleet import Fleet
from tests.support.lan import SUBNET, Lan, a_lan
from tests.support.traffic_clients import (
    ECHO,
    FLOATING,
    TWO_NODES,
    Datagrams,
    Requests,
    Stream,
    a_channel,
    a_site,
    in_background,
    srt_receiver,
)
from tests.support.traffic_scenarios import FRONT, HOST, OWN, active, active_job, document
from tests.support.waiting import until

pytestmark = [
    pytest.mark.needs("root", "ip", "haproxy", "nginx-stream", "keepalived", "pebble"),
    pytest.mark.timeout(600),
]
APP = "app.example.com"


@pytest.fixture
def lan() -> Iterator[Lan]:
    with a_lan() as lan:
        yield lan


def join(lan: Lan, names: str, *addresses: str) -> None:
    for name in names:
        lan.join(name, "edge=yes", addresses=addresses)


def await_fast_heartbeats(lan: Lan) -> None:
    """An agent adopts the pace for failover with its next ordinary heartbeat, and only the database shows that."""
    query = "SELECT json_extract(inventory, '$.pace_seconds') FROM node_facts"
    with closing(sqlite3.connect(f"file:{lan.directory / 'state.db'}?mode=ro", uri=True)) as database:
        until(lambda: [pace for (pace,) in database.execute(query)], all)


def get(lan: Lan, ip: str, path: str, host: str = "", **headers: str) -> tuple[int, str, str | None]:
    with closing(lan.connect(ip, host)) as connection:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode(), response.getheader("Location")


@pytest.mark.night
def test_a_host_with_paths_and_passwords_follows_its_secret_and_survives_a_restart(lan: Lan) -> None:
    def fetch(path: str, password: str) -> tuple[int, str]:
        credentials = b64encode(f"alice:{password}".encode()).decode()
        return get(lan, ip, path, HOST, Authorization=f"Basic {credentials}")[:2]

    join(lan, "a")
    ip, page = lan.machines["a"].ip, "<h1>${HOME} é</h1>\r\n"
    lan.apply("edge", "edge", {"nodes": "edge=yes", "ipv6": True, "trustedProxies": ["192.0.2.0/24"]})
    lan.set_certificate("lan", HOST)
    lan.ok("secret", "set", "staff", "alice", stdin="first\n")
    route = scenarios.OWN | {"basicAuth": {"secret": "staff"}, "errorPage": page}
    lan.apply("bundle", "shop", a_site(route, version="shop"), "--wait")
    lan.apply("bundle", "api", a_site(route | {"path": "/api"}, port="8102", version="api"), "--wait")
    lan.wait(f"route/{HOST}/api", "Serving")
    assert [fetch(path, "first")[1].split()[-1] for path in ("/", "/api/x")] == ["shop", "api"]
    assert f"{HOST}/api leads to 1 job" in lan.ok("get", "routes")

    lan.ok("secret", "set", "staff", "alice", stdin="second")
    until(lambda: (fetch("/", "first")[0], fetch("/", "second")[0]) == (401, 200))
    responses: list[tuple[int, str]] = []

    def send(stop: Event) -> None:
        while not stop.wait(0.02):
            responses.append(fetch("/api", "second"))

    with in_background(send):
        lan.apply("bundle", "api", a_site(route | {"path": "/api"}, port="8102", version="v2"), "--wait")
        until(lambda: responses and responses[-1][1].endswith("v2"))
    assert {status for status, _ in responses} == {200}

    lan.ok("stop", "api/web", "--now")
    assert until(lambda: fetch("/api", "second"), lambda response: response[0] == 503) == (503, page)
    lan.ok("secret", "delete", "staff", "--force", "--reason", "leaked")
    until(lambda: fetch("/", "second")[0] == 503)
    lan.wait(f"route/{HOST}", "NoUsers")


def test_a_site_keeps_serving_through_renewals_route_changes_and_a_rollout(lan: Lan) -> None:
    join(lan, "ab")
    a, b = (machine.ip for machine in lan.machines.values())
    scenarios.start_site(lan, acme=lan.start_pebble(**{APP: b}))
    lan.apply("bundle", "app", a_site({"host": APP}, {"listen": "7000/tcp"}, port="8300"))
    lan.wait(f"route/{APP}", "Serving")
    assert lan.fetch(a, APP) == lan.fetch(b, APP)
    assert get(lan, a, "/x?y", Host=APP) == (308, "", f"https://{APP}/x?y")
    assert get(lan, a, "/", Host="other.example.com")[0] == 404
    headers = get(lan, a, "/headers", APP, **{"X-Forwarded-For": "1.2.3.4"})[1].lower()
    assert (f"x-forwarded-for: {SUBNET}.1\n" in headers, "1.2.3.4" in headers) == (True, False)
    assert get(lan, a, "/", APP, Cookie="x" * 60_000)[0] == 200
    lan.wait("route/7000-tcp", "Serving")
    with closing(lan.connect(a, APP)) as upgraded, lan.socket() as forwarded:
        upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: " + "A" * 22 + "=="
        upgraded.sock.sendall(f"GET / HTTP/1.1\r\nHost: {APP}\r\n{upgrade}\r\n\r\n".encode())
        assert upgraded.sock.recv(4096).startswith(b"HTTP/1.1 101")
        forwarded.connect((b, 7000))
        client = scenarios.churn(lan, a, changes=2, requests=200)
        upgraded.sock.sendall(b"still there\n")
        forwarded.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert (client.failures, upgraded.sock.recv(4096), forwarded.recv(12)) == (
            [],
            b"still there\n",
            b"HTTP/1.1 200",
        )
    assert " v" in lan.fetch(a, HOST)[1]


def test_an_address_follows_the_active_replica(lan: Lan) -> None:
    join(lan, "ab", FLOATING)
    scenarios.start_channel(lan, files={"state": {"text": "${replica.state} ${replica.term}", "fill": True}})
    switched = scenarios.switch_under_load(lan, "switch", "news", "--to", "backup")
    assert len(set(switched.servers())) == 2
    states = lan.directory.glob("agents/*/jobs/news.*/state")
    assert {path.parent.name: path.read_text() for path in states} == {
        "news.primary.ingest": "standby 2",
        "news.backup.ingest": "active 2",
    }
    scenarios.kill_active_job(lan)
    until(lambda: lan.holders(FLOATING) == [active_job(lan)["node"]])
    assert (active(lan)["role"], active(lan)["reason"]) == ("primary", "Exited")


@pytest.mark.night
def test_a_cut_off_node_is_outranked_and_nothing_fails_back(lan: Lan) -> None:
    join(lan, "ab", FLOATING)
    scenarios.start_channel(lan)
    client = Datagrams(lan)
    with in_background(client.run):
        await_fast_heartbeats(lan)
        node, _ = scenarios.cut_active_node(lan)
        other = lan.machines[active_job(lan)["node"]].ip
        until(lambda: client.last() == other)
        lan.heal(node)
        scenarios.await_standby(lan)
        until(lambda: len(lan.holders(FLOATING)) == 1)
        until(lambda: lan.get("address/ingest")["status"]["ranks"] == {active_job(lan)["node"]: 100})
    assert (active(lan)["term"], active(lan)["reason"], client.last()) == (2, "Overdue", other)


@pytest.mark.night
@pytest.mark.parametrize("on_demotion", ["keep", "restart"])
def test_a_drain_and_an_update_each_switch_once(lan: Lan, on_demotion: str) -> None:
    join(lan, "abc", FLOATING)
    scenarios.start_channel(lan, onDemotion=on_demotion)
    scenarios.switch_under_load(lan, "drain", active_job(lan)["node"], "--wait")
    assert (active(lan)["term"], active(lan)["reason"]) == (2, "Planned")
    client = scenarios.switch_under_load(
        lan, "apply", "-f", "-", "--wait", stdin=document("news", a_channel("v2", onDemotion=on_demotion))
    )
    assert (active(lan)["term"], active(lan)["reason"], client.last()[-2:]) == (3, "Planned", "v2")


@pytest.mark.night
@pytest.mark.needs("srt-live-transmit")
def test_a_demoted_job_has_its_address_until_it_has_closed_its_connections(lan: Lan) -> None:
    join(lan, "ab", FLOATING)
    closing = 'trap "sleep 0.3; ip addr > ../$RM_RUNTIME_ROLE.closed; exit" TERM; "$@" & wait'
    scenarios.start_channel(lan, command=["sh", "-c", closing, "sh", *srt_receiver("${address}")], onDemotion="restart")
    stream = scenarios.switch_under_load(lan, "switch", "news", "--to", "backup", client=Stream(lan))
    (closed,) = lan.directory.glob("agents/*/jobs/primary.closed")
    assert (len(stream.servers()), FLOATING in closed.read_text()) == (2, True)


@pytest.mark.night
def test_stalls_and_restarts_cause_no_switch_and_a_flapping_link_one(lan: Lan) -> None:
    join(lan, "ab", FLOATING)
    scenarios.start_channel(lan)
    await_fast_heartbeats(lan)
    for seconds in (1.7, 4, 10, 20):
        lan.serving.popen.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        lan.serving.popen.send_signal(signal.SIGCONT)
        time.sleep(4)
    for name in "ab":
        lan.stop_agent(name)
        time.sleep(3)
        lan.start_agent(name)
    lan.serving.popen.kill()
    lan.start_server()
    scenarios.await_standby(lan)
    time.sleep(10)
    assert active(lan)["term"] == 1
    for _ in range(6):
        node = active_job(lan)["node"]
        lan.cut(node)
        time.sleep(3)
        lan.heal(node)
        time.sleep(3)
    assert active(lan)["term"] == 2


@pytest.mark.night
def test_an_idle_client_follows_an_overlapping_move(lan: Lan) -> None:
    join(lan, "ab")
    lan.apply("edge", "edge", {"nodes": "edge=yes"})
    lan.set_certificate("lan", HOST)
    lan.apply("bundle", "shop", a_site(OWN, migrationStrategy="overlap"), "--wait")
    lan.wait(f"route/{HOST}", "Serving")
    with closing(lan.connect(lan.machines["a"].ip, HOST)) as connection:
        connection.request("POST", "/", b"x")
        before = connection.getresponse().read()
        lan.ok("migrate", "shop/primary/web", "--wait")
        connection.request("POST", "/", b"x")
        response = connection.getresponse()
        assert (response.status, response.read() == before) == (200, False)


@pytest.mark.night
@pytest.mark.needs("srt-live-transmit")
def test_a_udp_route_survives_other_changes_and_a_busy_port_fails_alone(lan: Lan) -> None:
    join(lan, "ab")
    a = lan.machines["a"]
    scenarios.start_site(lan)
    udp = a_channel(command=srt_receiver(""), address=None, routes=[{"listen": "9100/udp"}])
    lan.apply("bundle", "news", udp, "--wait")
    lan.wait("route/9100-udp", "Serving")
    for machine in lan.machines.values():
        lan.spawn(machine, *ECHO, "http", "0.0.0.0", "7000")
    client = Stream(lan, a.ip, 9100)
    with in_background(client.run):
        until(client.last)
        lan.apply("bundle", "late", a_site({"listen": "7000/tcp"}, port="8300"))
        requests = scenarios.churn(lan, a.ip, changes=20, requests=5000)
        assert (client.lost(), requests.failures) == (0, [])
        assert "Address already in use" in lan.wait("route/7000-tcp", "NoEdge")
        lan.ok("switch", "news", "--to", "backup")
        until(lambda: len(client.servers()) == 2)


@pytest.mark.night
def test_a_server_that_is_killed_during_an_order_issues_one_certificate(lan: Lan) -> None:
    join(lan, "a")
    hosts = [f"h{number}.example.com" for number in range(6)]
    lan.apply(
        "edge",
        "edge",
        {"nodes": "edge=yes", "acme": lan.start_pebble(**dict.fromkeys(hosts, lan.machines["a"].ip))},
        "--wait",
    )
    lan.apply("bundle", "app", a_site(), "--wait")
    points = [f"{point}:{hit}" for hit in (2, 3) for point in ("after-intent", "after-apply", "after-receipt")]
    for number, point in enumerate(points, 1):
        lan.serving.popen.terminate()
        lan.serving.popen.wait()
        (config := lan.directory / "kill.toml").write_text(f'killAt = "{point}"\n')
        server = lan.start_server("--config", str(config))
        lan.wait("edge/edge", "Serving")
        lan.rmctl("apply", "-f", "-", stdin=document("app", a_site(*({"host": host} for host in hosts[:number]))))
        assert server.popen.wait(60) == -signal.SIGKILL
        lan.start_server()
        lan.wait(f"route/{hosts[number - 1]}", "Serving")
        assert lan.pebble_log().count("Issued certificate") == number


@pytest.mark.night
def test_a_failed_order_quotes_the_authority_and_can_be_retried(lan: Lan) -> None:
    join(lan, "a")
    lan.apply("edge", "edge", {"nodes": "edge=yes", "acme": lan.start_pebble()})
    lan.apply("bundle", "app", a_site({"host": APP}))
    until(lambda: lan.ready(f"route/{APP}"), lambda ready: "the certificate authority says" in ready.get("message", ""))
    assert f"rmctl reconcile route/{APP}" in lan.ok("why", f"route/{APP}")
    lan.hub.run(f"echo {lan.machines['a'].ip} {APP} >> /etc/hosts")

    def retry() -> str:  # pebble caches that file for a few seconds
        lan.ok("reconcile", f"route/{APP}")
        return lan.ready(f"route/{APP}")["reason"]

    until(retry, lambda reason: reason == "Serving", timeout=45)  # sooner than the first automatic retry


@pytest.mark.night
def test_one_of_two_projects_gets_a_host(lan: Lan) -> None:
    claim = document("app", a_site({"host": APP}))
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(lambda project: lan.rmctl("-n", project, "apply", "-f", "-", stdin=claim), ("x", "y")))
    assert sorted(result.code for result in results) == [0, 3]


def leads_to_two_nodes_from_every_edge(route) -> bool:
    status, nodes = route["status"], {backend["node"] for backend in route["spec"]["backends"]}
    is_current = status["observedGeneration"] == route["metadata"]["generation"]
    return is_current and len(nodes) == 2 and len(status["edges"]) == 3


@pytest.mark.night
def test_the_edge_address_fails_over_without_the_server(lan: Lan) -> None:
    join(lan, "abc", FRONT)
    lan.apply("address", "front", {"ip": FRONT})
    scenarios.start_site(lan, address="front")
    lan.wait("address/front", "Held")
    (first,) = lan.holders(FRONT)
    lan.ok("drain", first, "--wait")
    until(lambda: lan.holders(FRONT), lambda names: len(names) == 1 and names != [first])
    lan.ok("uncordon", first)
    until(lambda: list(lan.get("address/front")["status"]["ranks"].values()) == [100] * 3)
    until(lambda: lan.get(f"route/{HOST}"), leads_to_two_nodes_from_every_edge)  # the moved job may still be starting
    (holder,) = lan.holders(FRONT)
    lan.serving.popen.kill()
    lan.cut(holder)
    until(lambda: lan.fetch(FRONT, HOST, timeout=0.3)[0] == 200)
    lan.heal(holder)
    until(lambda: len(lan.holders(FRONT)) == 1)


def start_front(lan: Lan, *addresses: str) -> None:
    join(lan, "ab", FRONT, *addresses)
    lan.apply("address", "front", {"ip": FRONT})
    lan.apply("edge", "edge", {"nodes": "edge=yes", "address": "front"}, "--wait")
    lan.set_certificate("lan", HOST)


def stop_keepalived(lan: Lan, node: str, ip: str) -> None:
    os.kill(int(lan.machines[node].run(f"cat /run/rmctl-address-{ip}.pid")), signal.SIGTERM)


@pytest.mark.night
def test_routes_and_drains_depend_on_the_edge_address(lan: Lan) -> None:
    start_front(lan)
    lan.join("c")
    lan.apply("bundle", "shop", a_site(OWN, node="c"), "--wait")
    lan.wait(f"route/{HOST}", "Serving")
    (holder,) = lan.holders(FRONT)
    other = "b" if holder == "a" else "a"
    stop_keepalived(lan, other, FRONT)
    until(lambda: lan.get("address/front")["status"]["obstacles"] == {other: "NoKeepalived"})
    commands = (("plan", "--lose", f"node/{holder}"), ("drain", holder, "--dry-run"), ("drain", holder, "--timeout=2s"))
    results = [lan.rmctl(*command) for command in commands]
    assert [f"keepalived is not running on {other}" in each.out + each.err for each in results] == [True] * 3
    assert (results[0].out.count("stays down"), results[1].code, results[2].code) == (2, 6, 8)
    assert lan.fetch(FRONT, HOST)[0] == 200

    stop_keepalived(lan, holder, FRONT)
    lan.wait(f"route/{HOST}", "Unreachable")
    assert (lan.ready("edge/edge")["reason"], lan.holders(FRONT)) == ("NoHolder", [])
    lan.set_up_address(other, FRONT)
    lan.wait(f"route/{HOST}", "Serving")
    assert lan.fetch(FRONT, HOST)[0] == 200

    lan.set_up_address(holder, FRONT)
    lan.ok("uncordon", holder)
    lan.ok("drain", other)
    assert lan.holders(FRONT) == [holder]

    lan.hub.run(f"ip link set {lan.machines['c'].link} type bridge_slave isolated on")
    lan.hub.run(f"ip link set {lan.machines[holder].link} type bridge_slave isolated on")
    assert f"the proxy on {holder} gets no response" in lan.wait(f"route/{HOST}", "NoBackend")
    lan.hub.run(f"ip link set {lan.machines['c'].link} type bridge_slave isolated off")
    lan.wait(f"route/{HOST}", "Serving")


@pytest.mark.night
def test_a_node_that_loses_only_the_server_loses_both_addresses(lan: Lan) -> None:
    start_front(lan, FLOATING)
    scenarios.start_channel(lan)
    (node,) = lan.holders(FRONT)
    scenarios.await_standby(lan)
    if active_job(lan)["node"] != node:
        lan.ok("switch", "news", "--to", "backup")  # the hold-down then delays only the replica
    await_fast_heartbeats(lan)
    lan.hub.run(f"ip route add blackhole {lan.machines[node].ip}/32")
    until(lambda: node not in lan.holders(FRONT))
    other = "b" if node == "a" else "a"
    assert lan.get("address/front")["status"]["ranks"][other] == 101
    moved_at = lan.ready("address/front")["lastTransitionTime"]
    until(lambda: lan.holders(FLOATING) == lan.holders(FRONT) == [other])
    lan.wait(f"node/{node}", "Silent")
    assert instant(moved_at) < instant(lan.ready(f"node/{node}")["lastTransitionTime"])
    assert [each["type"] for each in lan.get("address/front")["status"]["conditions"]] == ["Ready"]


@pytest.mark.night
def test_a_containers_only_agent_runs_the_proxies_and_restarts_a_killed_one(lan: Lan) -> None:
    lan.join("a")
    edge = lan.join("e", "edge=yes", flags=("--containers-only", "--allow", "edge", "--engine", "unix:/run/none.sock"))
    scenarios.start_site(lan)
    lan.apply("bundle", "tcp", a_site({"listen": "7000/tcp"}, port="8300"), "--wait")
    lan.wait("route/7000-tcp", "Serving")
    before = lan.get("job/rmctl-edge-7000-tcp/primary/e")["status"]["instanceId"]
    edge.kill_all("nginx", "haproxy")
    until(
        lambda: lan.get("job/rmctl-edge-7000-tcp/primary/e")["status"],
        lambda job: job.get("readyAt") and job["instanceId"] != before,
    )
    until(lambda: lan.fetch(edge.ip, HOST)[0] == 200)
    lan.ok("delete", "edge/edge", "--wait")
    assert [job["spec"]["bundle"] for job in json.loads(lan.ok("get", "jobs", "-o", "json"))["items"]] == [
        "shop",
        "shop",
        "tcp",
    ]


@pytest.mark.night
@pytest.mark.needs(*NETWORK_PROGRAMS, "postgres")
def test_containers_have_routes_and_addresses_and_the_web_app_example_runs(lan: Lan) -> None:
    machine = lan.add_machine("a")
    with a_container_node(machine.ip, enter=machine.enter) as engine, ExitStack() as jobs:
        jobs.callback(Fleet.end, lan)  # while the engine is still there to stop them
        engine.podman("load", stdin=database_site.image_archive())
        lan.join("a", "edge=yes", addresses=(FLOATING,), flags=("--engine", f"unix:{engine.socket}", "--share=/usr"))
        lan.apply("address", "ingest", {"ip": FLOATING})
        join(lan, "bc")
        acme = lan.start_pebble(**{APP: machine.ip, HOST: lan.machines["c"].ip})
        lan.apply("edge", "edge", {"nodes": "edge=yes", "acme": acme})
        httpd = ["sh", "-c", "echo hello > /index.html; exec httpd -f -h /"]
        service = {"image": IMAGE, "command": httpd, "ports": ["8500:80"], "labels": {"rmctl.host": HOST}}
        lan.ok("apply", "-f", "-", "--wait", stdin=json.dumps({"name": "blog", "services": {"web": service}}))
        lan.wait(f"route/{HOST}", "Serving")
        assert lan.fetch(machine.ip, HOST)[:2] == (200, "hello\n")

        job = a_job_entry(
            image=IMAGE, command=httpd, address="ingest", requirements={"requiredHostPorts": ["8600:80/tcp"]}
        )
        lan.apply("bundle", "floating", a_bundle(job, pool="default"), "--wait")
        lan.wait("address/ingest", "Held")
        assert get(lan, f"{FLOATING}:8600", "/")[:2] == (200, "hello\n")

        manifest = Path(shutil.copytree(ROOT / "examples/14-web-app", lan.directory / "app")) / "app.yaml"
        bundle = YAML(typ="safe").load(manifest)
        start = "initdb -NU postgres; echo host all all all trust > /data/pg_hba.conf; exec postgres -h '*' -k /tmp"
        volumes = {"/data": "pg", "/usr": "/usr:ro"}  # the machine's PostgreSQL stands in for the public image
        database = {"image": database_site.IMAGE, "command": ["sh", "-c", start], "container": {"volumes": volumes}}
        bundle["spec"]["jobs"][0] |= database
        manifest.write_text(json.dumps(bundle))
        lan.ok("secret", "set", "visits", "password", stdin="not-checked")
        lan.ok("apply", "-f", str(manifest), "--wait")
        lan.wait(f"route/{APP}", "Serving")
        assert [lan.fetch(machine.ip, APP)[1] for _ in range(2)] == ["You are visitor 1\n", "You are visitor 2\n"]
        served = [{lan.fetch(edge.ip, host)[::2] for edge in lan.machines.values()} for host in (APP, HOST)]
        assert [[status for status, _certificate in distinct] for distinct in served] == [[200], [200]]


@pytest.mark.night
@pytest.mark.needs(*NETWORK_PROGRAMS)
def test_traefik_labels_split_a_host_between_two_containers(lan: Lan) -> None:
    def service(name: str, rule: str) -> dict[str, object]:
        router, redirect = f"traefik.http.routers.{name}", "traefik.http.middlewares.secure.redirectscheme.scheme=https"
        labels = [f"{router}.rule={rule}", f"{router}.middlewares=secure", f"{router}.entrypoints=web,websecure"]
        httpd = ["sh", "-c", f"mkdir /api; echo {name} | tee /index.html /api/index.html; exec httpd -f -h /"]
        return {
            "image": IMAGE,
            "command": httpd,
            "init": True,
            "expose": [80],
            "networks": ["proxy"],
            "labels": [*labels, redirect],
        }

    machine = lan.add_machine("a")
    with a_container_node(machine.ip, enter=machine.enter) as engine, ExitStack() as jobs:
        jobs.callback(Fleet.end, lan)  # while the engine is still there to stop them
        lan.join("a", "edge=yes", flags=("--engine", f"unix:{engine.socket}"))
        lan.apply("edge", "edge", {"nodes": "edge=yes", "acme": lan.start_pebble(**{HOST: machine.ip})})
        rules = {"web": f"Host(`{HOST}`)", "api": f"Host(`{HOST}`) && PathPrefix(`/api`)"}
        services = {name: service(name, rule) for name, rule in rules.items()}
        project = {"name": "blog", "services": services, "networks": {"proxy": {"external": True}}}
        lan.ok("apply", "-f", "-", "--wait", stdin=json.dumps(project))
        lan.wait(f"route/{HOST}", "Serving")
        until(lambda: lan.fetch(machine.ip, HOST, path="/api/")[:2], lambda answer: answer == (200, "api\n"))
        assert lan.fetch(machine.ip, HOST)[:2] == (200, "web\n")


@pytest.mark.night
def test_a_renewed_secret_reloads_its_job(lan: Lan) -> None:
    lan.join("a")
    pids = set()
    for revision in ("first", "second"):
        lan.ok("secret", "set", "tls", "key", stdin=revision)
        file = {"secret": "tls", "key": "key", "revision": revision, "mask": False, "reload": True}
        command = ["sh", "-c", "trap 'cat key; echo' HUP; while true; do sleep 0.1; done"]
        job = a_job_entry(command=command, files={"key": file}, reloadSignal="HUP")
        lan.apply("bundle", "own", a_bundle(job, pool="default"), "--wait")
        pids.add(lan.get("job/own/primary/web")["status"]["pid"])
    assert ("second" in lan.ok("logs", "own/web"), len(pids)) == (True, 1)


@pytest.mark.parametrize(
    ("ip", "text"),
    [("192.0.2.10", f"its networks are {SUBNET}.0/24"), (f"{SUBNET}.1", "own address"), (f"{SUBNET}.255", "broadcast")],
)
@pytest.mark.night
def test_an_address_that_the_machine_cannot_hold_is_refused(lan: Lan, ip: str, text: str) -> None:
    with lan.on(lan.hub):
        result = lan.rmctl("node", "address", ip)
    assert (result.code, text in result.err, "rmctl" in lan.hub.run("ls /run")) == (2, True, False)


def start_gateway(lan: Lan, version: int, router_id: int, ip: str) -> None:
    machine, config = lan.add_machine("gateway"), lan.directory / "gateway.conf"
    config.write_text(
        f"vrrp_instance gateway {{\nversion {version}\ninterface eth0\nvirtual_router_id {router_id}\n"
        f"advert_int 1\nvirtual_ipaddress {{\n{ip}/32\n}}\n}}\n"
    )
    lan.spawn(machine, "keepalived", "--dont-fork", "--log-console", "--vrrp", "--use-file", str(config))
    until(lambda: lan.holders(ip))


def set_up(lan: Lan, name: str, *arguments: str) -> tuple[int, str]:
    with lan.on(lan.machines[name]):
        result = lan.rmctl("node", "address", *arguments)
    return result.code, result.err


@pytest.mark.parametrize("version", [3, pytest.param(2, marks=pytest.mark.night)])
def test_a_router_id_that_a_gateway_uses_is_refused(lan: Lan, version: int) -> None:
    start_gateway(lan, version, 60, f"{SUBNET}.254")
    node = lan.add_machine("a")
    code, error = set_up(lan, "a", f"{SUBNET}.60")
    assert (code, "rmctl" in node.run("ls /run")) == (2, False)
    assert f"router ID 60 is in use for {SUBNET}.254 by {lan.machines['gateway'].ip}" in error
    assert "--router-id 61" in error
    assert set_up(lan, "a", f"{SUBNET}.60", "--router-id", "61")[0] == 0
    code, error = set_up(lan, "a", f"{SUBNET}.61")
    assert (code, f"router ID 61 is in use for {SUBNET}.60 by this machine" in error) == (2, True)


@pytest.mark.night
def test_an_address_keeps_its_router_id_on_every_node(lan: Lan) -> None:
    start_gateway(lan, 3, 7, FLOATING)  # stands in for the address's first node
    node = lan.add_machine("a")
    code, error = set_up(lan, "a", FLOATING)
    assert (code, "pass --router-id 7" in error) == (2, True)
    for flags in (("--router-id", "7"), ()):
        code, error = set_up(lan, "a", FLOATING, *flags)
        assert (code, "warning" in error) == (0, False)
        assert "virtual_router_id 7\n" in node.run(f"cat /etc/rmctl/addresses/{FLOATING}.conf")


@pytest.mark.night
def test_doctor_reports_a_clash_between_idle_addresses_until_it_is_resolved(lan: Lan) -> None:
    for name, ip in (("a", f"{SUBNET}.60"), ("b", f"{SUBNET}.61")):
        lan.join(name)
        lan.apply("address", name, {"ip": ip})
        assert set_up(lan, name, ip, "--router-id", "9")[0] == 0
    clash = f"address/a ({SUBNET}.60) and address/b ({SUBNET}.61) share router ID 9"
    until(lambda: lan.rmctl("doctor").out, lambda text: clash in text)
    lan.machines["a"].run(
        "echo 100 > /run/rank; sed s,/run/keepalived-rmctl/.*,/run/rank, /etc/rmctl/addresses/*.conf > /run/conf"
    )
    lan.spawn(lan.machines["a"], "keepalived", "--dont-fork", "--vrrp", "--use-file", "/run/conf")
    until(lambda: lan.holders(f"{SUBNET}.60"))
    code, error = set_up(lan, "b", f"{SUBNET}.61")
    assert (code, "warning: VRRP router ID 9 is in use" in error) == (0, True)
    assert set_up(lan, "b", f"{SUBNET}.61", "--router-id", "10")[0] == 0
    until(lambda: lan.rmctl("doctor").out, lambda text: "no known problems" in text)


@pytest.mark.night
def test_a_replica_without_keepalived_is_unfit(lan: Lan) -> None:
    join(lan, "ab", FLOATING)
    scenarios.start_channel(lan)
    scenarios.await_standby(lan)
    node = active_job(lan)["node"]
    pid = lan.machines[node].run(f"setpriv --reuid nobody cat /run/rmctl-address-{FLOATING}.pid")
    os.kill(int(pid), signal.SIGTERM)
    until(lambda: lan.holders(FLOATING), lambda names: len(names) == 1 and names != [node])
    assert active(lan)["standbyProblem"].startswith(f"keepalived is not running on {node}")
    assert lan.rmctl("switch", "news", "--to", "primary").code == 3
    assert "systemctl start" in lan.wait("address/ingest", "Held")
    lan.set_up_address(node, FLOATING)
    scenarios.await_standby(lan)


@pytest.mark.night
def test_a_demoted_job_leaves_its_route_before_it_restarts(lan: Lan) -> None:
    join(lan, "ab")
    lan.apply("edge", "edge", {"nodes": "edge=yes"})
    lan.set_certificate("lan", HOST)
    lan.apply("bundle", "news", a_site(OWN, bundle={"resiliencePolicy": TWO_NODES}, onDemotion="restart"), "--wait")
    lan.wait(f"route/{HOST}", "Serving")
    client = Requests(lan, lan.machines["a"].ip, HOST)
    with in_background(client.run):
        for role in ("backup", "primary") * 2:
            scenarios.await_standby(lan)
            demoted = active(lan)["role"], active_job(lan, job="web")["pid"]
            lan.ok("switch", "news", "--to", role)
            until(lambda job=demoted: lan.get(f"job/news/{job[0]}/web")["status"].get("pid") != job[1])
    assert (client.failures, len(set(client.bodies))) == ([], 2)


@pytest.mark.night
def test_a_bundle_may_be_named_like_a_newer_kind(lan: Lan) -> None:
    lan.join("a")
    lan.apply("edge", "main", {"nodes": "edge=yes"})
    lan.apply("bundle", "edge", a_site(), "--wait")
    names = [lan.get(target)["metadata"]["name"] for target in ("edge/web", "edge/primary/web", "edge/main")]
    assert names == ["edge.primary.web", "edge.primary.web", "main"]
    lan.ok("logs", "edge/web")
    lan.ok("restart", "edge")
