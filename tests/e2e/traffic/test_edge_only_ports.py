"""A port that a compose file gets for a route. The node `b` has Docker if that is installed, and the others Podman."""

from __future__ import annotations

import pytest

from tests.support.container_lan import HAS_DOCKER, LAN_PROGRAMS, a_container_lan, request_from, serving
from tests.support.traffic_clients import in_background
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*LAN_PROGRAMS, "haproxy"), pytest.mark.night, pytest.mark.timeout(600)]
HOST = "blog.example.com"
DROPPED, REFUSED = "28", "7"


def blog(node: str, more: str = "", fields: str = "") -> str:
    return f"""\
name: blog
services:
  web:
    {serving("blog", 80, 81)}
    labels: {{rmctl.host: {HOST}, rmctl.port: 80}}
    x-rmctl: {{node: {node}, routes: [{{host: {HOST}, tls: false}}], {fields}}}
    {more}
"""


@pytest.fixture(scope="module")
def shared_lan():
    with a_container_lan() as lan:
        lan.add_node("a", "edge=yes")
        lan.add_node("b", prefers_docker=True)
        lan.add_node("c")
        lan.apply("edge", "edge", {"nodes": "edge=yes"}, "--wait")
        yield lan


@pytest.fixture
def lan(shared_lan):
    yield shared_lan
    for bundle in {name.partition("/")[0] for name in shared_lan.statuses()}:
        shared_lan.ok("delete", f"bundle/{bundle}", "--wait")
    until(lambda: not any(map(shared_lan.tables, "abc")))


def through(lan, edge: str) -> str:
    return request_from(lan.hub, f"-m 5 -H 'Host: {HOST}' {lan.machines[edge].ip}")


def port_of(lan) -> str:
    return lan.statuses()["blog/web"]["ports"][0].removesuffix("/tcp")


def directly(lan, node: str) -> str:
    return request_from(lan.hub, f"{lan.machines[node].ip}:{port_of(lan)}")


@pytest.mark.parametrize("node", ["a", "b", "c"])
def test_only_the_edge_reaches_the_port(lan, node):
    lan.deploy(blog(node))
    lan.deploy(f"name: other\nservices:\n  app:\n    {serving('other')}\n    x-rmctl: {{node: a}}\n")

    until(lambda: through(lan, "a") == "blog")
    assert directly(lan, node) == DROPPED
    assert "blog" not in lan.shell("other/app", f"timeout 3 wget -qO- {lan.machines[node].ip}:{port_of(lan)}")


def test_a_new_edge_node_restarts_nothing(lan):
    lan.deploy(blog("b"))
    before, url = lan.instances(), f"{lan.machines['b'].ip}:{port_of(lan)}"
    assert request_from(lan.machines["c"], url) == DROPPED

    lan.ok("label", "node/c", "edge=yes")
    until(lambda: through(lan, "c") == "blog")
    lan.ok("label", "node/c", "edge-")
    until(lambda: request_from(lan.machines["c"], url) == DROPPED)

    assert lan.instances() == before


def test_a_deployed_port_closes_at_the_next_start(lan):
    lan.deploy(blog("b", fields="edgeOnlyPorts: []"))  # as 0.7.0 converted it
    before = lan.instances()

    lan.deploy(blog("b"))
    assert lan.instances() == before
    assert directly(lan, "b") == "blog"

    lan.ok("restart", "bundle/blog", "--wait")
    assert directly(lan, "b") == DROPPED
    until(lambda: through(lan, "a") == "blog")


def test_a_listed_port_stays_open(lan):
    lan.deploy(blog("b", "ports: ['8180:80']"))

    assert directly(lan, "b") == "blog"


def test_the_default_bridge_is_filtered(lan):
    lan.deploy(blog("b", "network_mode: bridge"))

    until(lambda: through(lan, "a") == "blog")
    assert directly(lan, "b") == DROPPED


def test_a_named_address():
    """A node keeps the address that it joined with, so this needs its own fleet."""
    with a_container_lan() as lan:
        hosts = "".join(f"{lan.add_machine(name).ip} named-{name}\n" for name in "ab")
        for name in "ab":
            lan.machines[name].run(f"echo '{hosts}' >>/etc/hosts")
            lan.addresses[name] = f"named-{name}"
            lan.add_node(name, f"edge={name}")
        lan.apply("edge", "edge", {"nodes": "edge=a"})

        for node in "ab":
            assert lan.get(f"node/{node}")["status"]["address"] == f"named-{node}"
            lan.deploy(blog(node))
            until(lambda: through(lan, "a") == "blog")
            assert directly(lan, node) == DROPPED
            lan.ok("delete", "bundle/blog", "--wait")


@pytest.mark.skipif(not HAS_DOCKER, reason="Podman does not forward IPv6 connections to an IPv4 network")
def test_an_ipv6_address():
    with a_container_lan() as lan:
        lan.hub.run("ip address add fd77::1/64 dev lan nodad")
        for name in "ab":
            lan.addresses[name] = f"fd77::{name}"
            lan.add_machine(name).run(f"ip address add fd77::{name}/64 dev eth0 nodad")
            lan.add_node(name, f"edge={name}", prefers_docker=name == "b")
        lan.apply("edge", "edge", {"nodes": "edge=a"})
        lan.deploy(blog("b"))

        until(lambda: through(lan, "a") == "blog")
        assert request_from(lan.hub, f"[fd77::b]:{port_of(lan)}") == DROPPED

        lan.ok("label", "node/b", "edge=a", "--overwrite")
        until(lambda: through(lan, "b") == "blog")


def test_a_neighbor_cannot_route_to_a_private_network(lan):
    lan.deploy(f"name: other\nservices:\n  app:\n    {serving('other', 80)}\n    x-rmctl: {{node: c}}\n")
    container = lan.shell("other/app", "hostname -i").split()[0]
    lan.hub.run(f"ip route replace 10.213.0.0/16 via {lan.machines['c'].ip}")

    assert request_from(lan.machines["c"], container) == "other"
    until(lambda: request_from(lan.hub, container) == DROPPED)


def test_a_flushed_ruleset_fails_closed_and_returns(lan):
    lan.deploy(blog("c"))
    until(lambda: through(lan, "a") == "blog")

    lan.stop_agent("c")
    lan.machines["c"].run("nft flush ruleset")
    assert directly(lan, "c") == REFUSED
    lan.start_agent("c")
    until(lambda: through(lan, "a") == "blog")

    lan.machines["c"].run("nft flush ruleset")
    until(lambda: lan.tables("c") and through(lan, "a") == "blog")
    assert directly(lan, "c") == DROPPED


@pytest.mark.parametrize("node", ["a", "c"])
def test_a_flush_under_requests_lets_no_stranger_in(lan, node):
    lan.deploy(blog(node))
    until(lambda: through(lan, "a") == "blog")
    before, url = lan.instances(), f"-m 0.2 {lan.machines[node].ip}:{port_of(lan)}"
    visitors, strangers = [], []

    def visit(stop):
        while not stop.wait(0.05):
            visitors.append(through(lan, "a"))

    def bypass(stop):
        while not stop.wait(0.05):
            strangers.append(request_from(lan.hub, url))

    with in_background(visit), in_background(bypass):
        for _ in range(3):
            lan.machines[node].run("nft flush ruleset")
            until(lambda: lan.tables(node))
            count = len(visitors)
            until(lambda count=count: visitors[count:].count("blog") >= 5)

    assert DROPPED in strangers
    assert set(strangers) <= {DROPPED, REFUSED}
    assert lan.instances() == before
