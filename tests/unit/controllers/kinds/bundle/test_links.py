"""The links that the real controllers send for a spread network, and the writes that the server refuses."""

from __future__ import annotations

import json

import pytest

from rmctl.controllers.fleet.open_ports import describe_network_problems
from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.records.effect import Deferred, Unknown
from rmctl.resources.records.links import FIREWALL, RULES_FAILED, SPREAD, LinkedPort
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import Agent
from tests.support.http_serving import API, a_document, serving
from tests.support.traffic_fleet import TRAFFIC_DRIVERS, traffic_fleet

CAPABLE = (*TRAFFIC_DRIVERS, Driver(FIREWALL), Driver(SPREAD))


def entry(name: str, *ports: str, **fields) -> dict:
    requirements = {"requiredCapacity": 0.1, "requiredHostPorts": list(ports)}
    return {**a_job_entry(name, image="app:1", **fields), "requirements": requirements}


def spread(*jobs: dict, **fields) -> dict:
    return {**a_bundle(), "network": "spread", "jobs": list(jobs), **fields}


SHOP = spread(entry("db", "127.0.0.1:21000:5432/tcp"), entry("web", node="b"))
ROUTED = {
    **spread(entry("web", "21000:80/tcp", routes=[{"host": "a.example.com", "tls": False}], edgeOnlyPorts=[80])),
    "network": "private",
}


@pytest.fixture
def fleet(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(3)
        for name in "abc":
            fleet.restart_agent(name, drivers=CAPABLE)
        yield fleet


def deploy(fleet, spec: dict) -> None:
    fleet.apply("bundle/shop", spec)
    fleet.advance(2)


def node_of(fleet, job: str) -> str:
    return fleet.get(f"job/shop.primary.{job}").status.node


def holders(fleet) -> set[str]:
    return {name for name, agent in fleet.agents.items() if agent.links.get("shop")}


def test_a_move_reaches_the_clients_node_and_restarts_nobody(fleet):
    deploy(fleet, spread(entry("db", "127.0.0.1:21000:5432/tcp", node="a"), entry("web", node="b")))
    assert holders(fleet) == {"a", "b"}

    deploy(fleet, spread(entry("db", "127.0.0.1:21000:5432/tcp", node="c"), entry("web", node="b")))
    fleet.advance(30)

    db, _ = fleet.agents["b"].links["shop"]
    assert (db.node, db.names, db.ports, db.is_ready) == ("c", ("db",), (LinkedPort(5432, 21000),), True)
    assert holders(fleet) == {"b", "c"}
    assert len(fleet.agents["b"].starts) == 1


def pool(**fields) -> dict:
    return spread(entry("api", "127.0.0.1:21000+:80/tcp", **{"count": 2, **fields}), entry("client", node="c"))


@pytest.fixture
def choices(fleet, monkeypatch) -> dict[str, set[str]]:
    """For each stopped instance, the nodes that were still sending new connections to its job."""
    choices, execute = {}, Agent.execute

    def record(agent, command):
        if isinstance(command, StopJob):
            job = agent.instances[command.instance].job
            links = ((name, each) for name, other in fleet.agents.items() for each in other.links.get("shop", ()))
            choices.setdefault(command.instance, {name for name, each in links if each.job == job and each.is_ready})
        return execute(agent, command)

    monkeypatch.setattr(Agent, "execute", record)
    return choices


@pytest.mark.parametrize("change", ["drain", "deploy", "scale"])
def test_a_member_stops_only_once_no_node_chooses_it(fleet, choices, change):
    deploy(fleet, pool(nodeSelector="rmctl/name!=c"))
    fleet.advance(70, step=10)
    began = fleet.clock.time

    if change == "drain":
        fleet.apply("drain/a", {"node": "a"})
    else:
        fields = {"count": 1} if change == "scale" else {"env": {"VERSION": "2"}}
        fleet.apply("bundle/shop", pool(nodeSelector="rmctl/name!=c", **fields))
    fleet.wait(lambda: choices, 60)
    assert fleet.clock.time - began < 10
    fleet.advance(120, step=2)

    assert list(choices.values()) == [set()] * (2 if change == "deploy" else 1)


@pytest.mark.parametrize(("is_connected", "seconds"), [(False, 8), (True, 13)])
def test_a_silent_node_delays_a_stop_only_briefly(fleet, choices, is_connected, seconds):
    deploy(fleet, pool(nodeSelector="rmctl/name!=c"))
    if is_connected:
        fleet.links_result = Unknown("no response")
    else:
        fleet.disconnect("c")

    fleet.apply("drain/a", {"node": "a"})
    fleet.advance(seconds)

    assert len(choices) == 1


@pytest.mark.parametrize(("other", "names"), [("client", ("api", "api-1")), ("api-1", ("api",))])
def test_the_first_member_has_a_name_of_its_own_unless_that_is_taken(fleet, other, names):
    deploy(fleet, spread(entry("api", count=2), entry(other)))

    linked = {job.job: job.names for job in fleet.agents[node_of(fleet, other)].links["shop"]}
    assert linked == {
        "shop.primary.api": names,
        "shop.primary.api-2": ("api-2", "api"),
        f"shop.primary.{other}": (other,),
    }
    assert fleet.get("job/shop.primary.api").spec.host_names["api"] == ("api",)


def test_only_the_jobs_with_data_share_a_node(fleet):
    volume, directory = {"volumes": {"/data": "data"}}, {"volumes": {"/files": "/srv/files"}}
    jobs = entry("db", container=volume), entry("files", container=directory), entry("web", count=3)
    deploy(fleet, spread(*jobs, volumes=["data"]))

    assert node_of(fleet, "db") == node_of(fleet, "files")
    assert {node_of(fleet, job) for job in ("web", "web-2", "web-3")} == set("abc")


def test_a_node_without_the_driver_gets_no_job(fleet):
    fleet.restart_agent("b", drivers=(*TRAFFIC_DRIVERS, Driver(FIREWALL)))
    deploy(fleet, SHOP)

    assert node_of(fleet, "web") is None
    assert "a rootful engine, the package nftables, and a private IPv4" in fleet.condition("job/shop.primary.web")[1]


def test_the_bundle_is_unready_while_a_node_cannot_connect(fleet):
    fleet.links_result = Deferred("cannot connect", 1.0, RULES_FAILED)
    deploy(fleet, SHOP)
    fleet.advance(6)
    assert fleet.condition("bundle/shop")[1].endswith(": cannot connect")

    fleet.links_result = None
    fleet.advance(10)
    assert fleet.condition("bundle/shop")[0] == "AllRunning"


@pytest.mark.parametrize("is_edge_silent", [False, True])
def test_a_deletion_clears_the_links_but_waits_for_no_silent_node(fleet, is_edge_silent):
    fleet.apply("edge/edge", {"nodes": ""})
    deploy(fleet, {**ROUTED, "jobs": [{**ROUTED["jobs"][0], "node": "a"}]})
    assert holders(fleet) == set("abc")
    if is_edge_silent:
        fleet.disconnect("c")

    fleet.delete("bundle/shop")
    fleet.wait(lambda: not fleet.list("bundle"), 120)

    assert holders(fleet) == set()


def apply(fleet, spec: dict, client: str = "rmctl/0.8.0"):
    with serving(store=fleet.store) as served:
        headers = {"User-Agent": client, "Content-Type": "application/apply-patch+yaml"}
        url = f"{API}/namespaces/default/bundles/shop?fieldManager=rmctl&force=true"
        return served.client.patch(url, content=json.dumps(a_document("bundle", "shop", spec)), headers=headers)


def test_an_older_client_cannot_pull_a_spread_bundle_onto_one_node(fleet):
    deploy(fleet, SHOP)

    refused = apply(fleet, {**SHOP, "network": "private"}, "rmctl/0.7.0")

    assert refused.status_code == 409
    assert "has network: spread" in refused.text
    assert apply(fleet, {**SHOP, "network": "private"}).status_code == 200


def test_only_a_new_port_is_refused_if_a_node_cannot_close_it(fleet):
    fleet.restart_agent("c", drivers=TRAFFIC_DRIVERS)

    refused = apply(fleet, ROUTED)
    assert refused.status_code == 422
    assert "c would leave the port open to everyone" in refused.text
    by_name = {**ROUTED, "jobs": [{**ROUTED["jobs"][0], "nodeSelector": "rmctl/name=c"}]}
    assert "c would leave the port open to everyone" in apply(fleet, by_name).text

    deploy(fleet, {**ROUTED, "jobs": [{**ROUTED["jobs"][0], "edgeOnlyPorts": [], "node": "c"}]})
    assert apply(fleet, {**ROUTED, "jobs": [{**ROUTED["jobs"][0], "node": "c"}]}).status_code == 200
    fleet.advance(5)
    assert [start.spec.job_name for start in fleet.agents["c"].starts] == ["web"]
    with fleet.store.read() as tx:
        [problem] = describe_network_problems(tx)
    assert "open to everyone on c" in problem


def test_the_only_edge_node_needs_no_rules_until_there_is_a_second(fleet):
    fleet.restart_agent("c", drivers=TRAFFIC_DRIVERS)
    node = fleet.get("node/c")
    fleet.apply("edge/edge", {"nodes": "edge=yes"})
    fleet.write(lambda tx: resources.replace(tx, node, labels={**node.labels, "edge": "yes"}))
    fleet.advance(2)
    assert apply(fleet, {**ROUTED, "jobs": [{**ROUTED["jobs"][0], "node": "c"}]}).status_code == 201

    def bindings() -> tuple[list, list]:
        fleet.advance(60)
        starts = [start.local_edge_ports for start in fleet.agents["c"].starts if start.spec.job_name == "web"]
        return starts, [place.address for place in fleet.get("route/a.example.com").spec.backends]

    assert bindings() == ([("21000/tcp",)], ["127.0.0.1"])
    fleet.apply("edge/edge", {"nodes": ""})
    assert bindings() == ([("21000/tcp",), ()], ["c"])
