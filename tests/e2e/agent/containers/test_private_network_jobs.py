"""Bundles with `network: private` on real bridges: probes, added jobs, Podman without DNS, and unusable ranges."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, ContainerFleet, a_container_fleet, a_container_node
from tests.support.waiting import until

pytestmark = pytest.mark.needs(*NETWORK_PROGRAMS, "cni")


@pytest.fixture
def fleet() -> Iterator[ContainerFleet]:
    with a_container_fleet() as running:
        yield running


def httpd(name: str, **fields: Any) -> dict[str, Any]:
    return {
        "jobName": name,
        "image": IMAGE,
        "command": ["sh", "-c", f"echo {name} >index.html && exec httpd -f"],
        "stopGraceSeconds": 0,
        "requirements": {"requiredCapacity": 0.1},
    } | fields


def apply(fleet: ContainerFleet, name: str, *jobs: dict[str, Any], wait: bool = True) -> None:
    spec = {"network": "private", "jobs": jobs}
    document = json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec})
    result = fleet.rmctl("apply", "-f", "-", *(("--wait", "--timeout", "60s") if wait else ()), stdin=document)
    assert result.code == 0, result.out + result.err


def fetch(fleet: ContainerFleet, job: str, host: str) -> str:
    result = fleet.rmctl("exec", job, "--", "timeout", "3", "wget", "-qO-", host)
    return (result.out or result.err).strip()


def status(fleet: ContainerFleet, job: str, field: str) -> str:
    return fleet.rmctl("get", f"job/{job}", "-o", f"jsonpath={{.status.{field}}}").out.strip()


def test_unpublished_ports_are_probed_across_an_agent_restart_and_added_jobs_are_found(fleet: ContainerFleet) -> None:
    fleet.agent("a")
    db = httpd("db", readiness={"tcp": 80}, container={"aliases": ["sql"]})
    web = httpd("web", readiness={"http": "http://localhost/index.html", "periodSeconds": 0.2, "failures": 1})
    apply(fleet, "shop", db, web)
    instance = status(fleet, "shop/primary/web", "instanceId")

    fleet.kill_agent("a")
    fleet.restart_agent("a")
    apply(fleet, "shop", db, web, httpd("cache", readiness={"tcp": 80}))
    assert [fetch(fleet, "shop/web", host) for host in ("sql", "cache")] == ["db", "cache"]
    assert status(fleet, "shop/primary/web", "instanceId") == instance

    assert "no route" not in (fleet.directory / "agent.log").read_text()

    assert fleet.rmctl("exec", "shop/web", "--", "rm", "index.html").code == 0
    until(lambda: "returned HTTP 404" in fleet.rmctl("describe", "job/shop/primary/web").out)


def test_a_container_notices_that_its_gateway_has_a_new_mac_address(fleet: ContainerFleet) -> None:
    """With an older netavark, the address can change whenever another container stops."""
    fleet.agent("a")
    apply(fleet, "shop", httpd("web"))
    for address in ("02:00:00:00:00:01", "02:00:00:00:00:02"):
        assert fleet.hosts["a"].run("busybox", "ip", "link", "set", "podman1", "address", address).returncode == 0
        assert "Connection refused" in fleet.rmctl("exec", "shop/web", "--", "timeout", "12", "wget", "10.213.0.1").err


@pytest.mark.night
def test_names_resolve_and_replicas_are_isolated_on_an_engine_without_dns() -> None:
    with a_container_node(backend="cni") as host, a_container_fleet() as fleet:
        fleet.agent("a", host=host)
        apply(fleet, "shop", httpd("db", count=2, readiness={"tcp": 80}), httpd("web"))
        apply(fleet, "other", httpd("web"))
        assert [fetch(fleet, "shop/web", name) for name in ("db", "db-2", "10.213.0.2")] == ["db"] * 3
        assert fleet.rmctl("exec", "other/web", "--", "nc", "-w", "1", "10.213.0.2", "80").code == 1


def test_a_replica_leaves_a_node_whose_range_collides_with_a_route(fleet: ContainerFleet) -> None:
    fleet.agent("a")
    assert fleet.hosts["a"].run("busybox", "ip", "route", "add", "10.0.0.0/8", "dev", "lo").returncode == 0
    apply(fleet, "shop", httpd("db"), httpd("web"), wait=False)
    reason = (
        "network range 10.213.0.0/16 overlaps the route 10.0.0.0/8 (lo); start its agent with another --network-range"
    )
    until(lambda: fleet.rmctl("why", "job/shop/primary/db").out, lambda text: reason in " ".join(text.split()))

    fleet.agent("b", "--network-range", "172.30.8.0/24")
    assert fleet.rmctl("wait", "bundle/shop", "--timeout", "60s").code == 0
    assert [list(host.networks().values()) for host in fleet.hosts.values()] == [[], [("172.30.8.0/24",)]]
