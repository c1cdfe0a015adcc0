"""No request through a route fails while the planner replaces instances, with real agents, HAProxy and the mock EC2.

With `RMCTL_WHOLE=1`, there are more replicas and requests.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest

from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_lan import Instances, a_cloud_lan
from tests.support.elastic_fleet import FIXED
from tests.support.lan import Lan
from tests.support.sampling import WHOLE
from tests.support.traffic_clients import Requests, a_site, in_background
from tests.support.waiting import until

pytestmark = [pytest.mark.needs("root", "ip", "haproxy"), pytest.mark.timeout(600)]
REPLICAS = {"solo": 1, "shop": 4 if WHOLE else 2}
REQUESTS = 1000 if WHOLE else 20
"""The minimum per keep-alive client, both before and after the move."""
PAUSE_SECONDS = 0.005 if WHOLE else 0.05
TIMEOUT_SECONDS = 240
LARGE = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2, "memoryMiB": 1024, "pricePerHour": 0.1}


@pytest.fixture
def cloud() -> Iterator[tuple[Lan, Instances]]:
    with a_cloud_lan() as (lan, instances):
        lan.apply("pool", "default", a_pool(tiers=tiers()))
        lan.join("edge", "edge=yes", flags=("--capacity", "0.1"))  # enough for the proxy, but not for another job
        lan.apply("edge", "edge", {"nodes": "edge=yes"})
        lan.wait("edge/edge", "Serving")
        lan.set_certificate("lan", *map(host_of, REPLICAS))
        yield lan, instances


def tiers(**machine: Any) -> list[Any]:
    cloud = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "region": "eu-central-1", "idleSeconds": 3600}
    return [FIXED, cloud | {"machine": {"image": "ami-12c6146b", **machine}, "candidateInstanceTypes": [LARGE]}]


def host_of(site: str) -> str:
    return f"{site}.example.com"


def sleeper(vcpu: float) -> Any:
    return a_bundle(a_job_entry(command=["sleep", "1000"], requirements={"requiredCapacity": vcpu}), pool="default")


def start_sites(lan: Lan, instances: Instances) -> str:
    """Run the sites on one new instance, and return its node."""
    before, stated = instances.boot(), lan.get("pool/default")["spec"]["tiers"]
    limited = [
        stated[0],
        stated[1] | {"maxNodes": len(before) + 2},
    ]  # the last one is not spent on keeping members apart
    lan.ok("patch", "pool/default", "--patch", json.dumps({"spec": {"tiers": limited}}))
    for number, (site, count) in enumerate(REPLICAS.items(), 1):
        route = {"host": host_of(site), "certificate": {"secret": "lan"}}
        lan.apply("bundle", site, a_site(route, port=f"8{number}01+", count=count, migrationStrategy="overlap"))
    nodes = until(instances.boot, lambda nodes: nodes != before)
    for site in REPLICAS:
        lan.ok("wait", f"bundle/{site}")
        lan.wait(f"route/{host_of(site)}", "Serving")
    lan.ok("patch", "pool/default", "--patch", json.dumps({"spec": {"tiers": stated}}))
    return nodes[-1]


def improve(lan: Lan, reason: str, **spec: Any) -> None:
    patch = {"spec": {"disruption": {"improve": [reason], "quietSeconds": 0}, **spec}}
    lan.ok("patch", "pool/default", "--patch", json.dumps(patch))


def history(lan: Lan) -> list[tuple[str, str, str]]:
    actions = lan.get("pool/default")["status"].get("improvement", {}).get("history", ())
    return [(action["reason"], action["node"], action["phase"]) for action in actions]


@contextmanager
def no_failed_requests(lan: Lan, instances: Instances, old: str) -> Iterator[None]:
    """Send requests from before the block until `old` has been terminated and its replacement has served its share.

    One request per site stays open throughout the move, and is answered only after its job has received SIGTERM.
    """
    edge, old_ip, clients = lan.machines["edge"].ip, lan.machines[old].ip, {}
    for site in REPLICAS:
        target = lan, edge, host_of(site), PAUSE_SECONDS
        clients[site, "keep-alive"] = Requests(*target), REQUESTS
        clients[site, "new connections"] = Requests(*target, keep_alive=False), REQUESTS // 4
        clients[site, "slow"] = Requests(*target, path="/slow"), 1

    def await_responses(ip: str) -> None:
        goals = {name: (client, client.bodies.count(ip) + minimum) for name, (client, minimum) in clients.items()}
        until(
            lambda: [
                name for name, (each, goal) in goals.items() if each.bodies.count(ip) < goal and not each.failures
            ],
            lambda waiting: not waiting,
            timeout=TIMEOUT_SECONDS,
        )

    with ExitStack() as stack:
        held = [stack.enter_context(closing(lan.connect(edge, host_of(site), TIMEOUT_SECONDS))) for site in REPLICAS]
        for connection in held:
            connection.request("POST", "/held", b"data")
        for client, _ in clients.values():
            stack.enter_context(in_background(client.run))
        await_responses(old_ip)
        yield
        (new,) = until(instances.boot, lambda nodes: old not in nodes, timeout=TIMEOUT_SECONDS)
        await_responses(lan.machines[new].ip)
        responses = [(response.status, response.read().decode()) for response in (each.getresponse() for each in held)]
    for name, (client, _) in clients.items():
        print(*name, dict(Counter(client.bodies)), f"{len(client.failures)} failed")
    assert {name: client.failures for name, (client, _) in clients.items() if client.failures} == {}
    assert responses == [(200, old_ip)] * len(held)


def test_no_request_fails_while_two_half_empty_instances_are_consolidated(cloud: tuple[Lan, Instances]) -> None:
    lan, instances = cloud
    lan.apply("bundle", "stays", sleeper(1))
    lan.apply("bundle", "burst", sleeper(1))
    until(instances.boot)
    lan.ok("wait", "bundle/burst")
    old = start_sites(lan, instances)
    lan.ok("delete", "bundle/burst", "--wait")
    with no_failed_requests(lan, instances, old):
        improve(lan, "consolidate")
    assert until(lambda: history(lan)) == [("consolidate", old, "done")]


@pytest.mark.night
def test_no_request_fails_while_an_outdated_instance_is_replaced(cloud: tuple[Lan, Instances]) -> None:
    lan, instances = cloud
    old = start_sites(lan, instances)
    with no_failed_requests(lan, instances, old):
        improve(lan, "outdated", tiers=tiers(image="ami-03cf127a"))
    assert until(lambda: history(lan)) == [("outdated", old, "done")]
