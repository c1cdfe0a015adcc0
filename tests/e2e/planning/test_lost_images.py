"""`plan --lose` and `survive` for jobs whose image would be lost with the node."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.planning.survival_sweep import SurvivalSweeper
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_stage import Clouds
from tests.support.improving import POOL
from tests.support.traffic_fleet import IP, TrafficFleet, traffic_fleet

HOST = "registry.example.com"
APP = "app/primary/web"
ON_A_VOLUME = {"container": {"volumes": {"/var/lib/registry": "images"}}}


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[TrafficFleet]:
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(3)
        yield fleet


def run_on(fleet: TrafficFleet, node: str, name: str, image: str, port: int, **entry: Any) -> None:
    """Start a job on a node without pinning it."""
    others = sorted(set(fleet.agents) - {node})
    for other in others:
        fleet.apply(f"node/{other}", {"cordoned": True})
    job = a_job_entry("web", command=None, image=image, requirements={"requiredHostPorts": [f"{port}/tcp"]}, **entry)
    volumes = {"volumes": ["images"], "persistentVolumes": True} if "container" in entry else {}
    fleet.apply(f"bundle/{name}", a_bundle(job, **volumes))
    fleet.advance(3)
    assert fleet.condition(f"job/{name}/primary/web") == ("Running", f"is running on {node}")
    for other in others:
        fleet.apply(f"node/{other}", {"cordoned": False})


def set_up(fleet: TrafficFleet, image: str, *, edge: str, registry: str, **entry: Any) -> None:
    """The app runs on `a`."""
    node = fleet.get(f"node/{edge}")
    fleet.write(lambda tx: resources.replace(tx, node, labels={**node.labels, "edge": "yes"}))
    fleet.apply("edge/edge", {"nodes": "edge=yes"})
    routes = [{"host": HOST, "tls": False}, {"listen": "5443/tcp"}]
    run_on(fleet, registry, "registry", "registry:2", 5000, routes=routes, **entry)
    run_on(fleet, "a", "app", image, 8000, routes=[{"host": "app.example.com", "tls": False}])


def app_after(fleet: TrafficFleet, node: str = "a") -> tuple[str, str | None]:
    (row,) = (row for row in fleet.lose(f"node/{node}")["jobs"] if row["job"] == APP)
    return row["outcome"], row.get("reason")


def in_registry(registry: str) -> tuple[str, str]:
    return "down", f"no other node has its image, and the registry {registry} would be down"


@pytest.mark.parametrize(
    ("host", "edge", "registry", "entry", "is_down"),
    [
        pytest.param(HOST, "b", "a", ON_A_VOLUME, True, id="its volume is lost"),
        pytest.param(HOST, "a", "b", {}, True, id="the only edge is lost"),
        pytest.param(f"{HOST}:5443", "b", "a", ON_A_VOLUME, True, id="a port route"),
        pytest.param("a:5000", "b", "a", {}, True, id="the node's address"),
        pytest.param(HOST, "b", "a", {}, False, id="it restarts elsewhere"),
        pytest.param(HOST, "b", "c", ON_A_VOLUME, False, id="it is not affected"),
        pytest.param("ghcr.io", "a", "a", ON_A_VOLUME, False, id="another registry"),
        pytest.param("localhost:5000", "a", "a", ON_A_VOLUME, False, id="each node's own port"),
    ],
)
def test_a_job_stays_down_with_its_registry(fleet: TrafficFleet, host, edge, registry, entry, is_down) -> None:
    set_up(fleet, f"{host}/app:1", edge=edge, registry=registry, **entry)
    assert app_after(fleet) == (in_registry(host) if is_down else ("back", None))


def test_a_registry_may_have_a_floating_address(fleet: TrafficFleet) -> None:
    fleet.apply("address/images", {"ip": IP})
    run_on(fleet, "a", "registry", "registry:2", 5000, address="images", **ON_A_VOLUME)
    run_on(fleet, "a", "app", f"{IP}:5000/app:1", 8000)
    assert app_after(fleet) == in_registry(f"{IP}:5000")


def test_the_route_and_the_promise_follow_the_job_until_another_node_has_the_image(fleet: TrafficFleet) -> None:
    image = "localhost/app:1"
    set_up(fleet, image, edge="b", registry="b")
    fleet.apply(POOL, {"survive": {"nodes": 1}})

    def promise() -> tuple[str, str]:
        SurvivalSweeper(fleet.store, fleet.clock, fleet.manager.fleet).step()
        fleet.advance(1)
        return fleet.condition(POOL, "Survives")

    loss, reason = fleet.lose("node/a"), f"no other node has its image, and {image} is in no registry"
    assert app_after(fleet) == ("down", reason)
    assert loss["outages"] == ["app/web"]
    assert [row["outcome"] for row in loss["traffic"]] == ["down"]
    message = f"would not survive losing a: {APP} would stay down: {reason}. See `rmctl plan --lose node/a`"
    assert promise() == ("CannotStart", message)

    fleet.restart_agent("c", images=(image,))
    assert app_after(fleet) == ("back", None)
    assert promise()[0] == "HasCapacity"
    assert [row["outcome"] for row in fleet.lose("node/a", "node/c")["jobs"]] == ["down"]


def test_a_node_that_runs_the_image_has_it(fleet: TrafficFleet) -> None:
    fleet.apply("bundle/app", a_bundle(a_job_entry("web", command=None, image="localhost/app:1", count=2)))
    fleet.wait(fleet.is_running, 5)
    first, second = (job.status.node for job in fleet.list("job"))
    assert [row["outcome"] for row in fleet.lose(f"node/{first}")["jobs"]] == ["back"]
    assert first != second
