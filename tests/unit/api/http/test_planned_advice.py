"""What `plan -f` advises for a job that would be unschedulable."""

from __future__ import annotations

import uuid

import pytest

from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.operations.placement_preview import preview_admission, preview_losses
from rmctl.api.http.queries import WriteOptions
from rmctl.controllers.planning.loss_preview import Loss
from rmctl.resources.canonical_json import Document
from rmctl.store.draft import Draft
from tests.fixtures.controller_fleets import four_cpu_fleet  # noqa: F401
from tests.support.api_user import CALLER
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import ElasticFleet
from tests.support.http_serving import a_document
from tests.support.traffic_fleet import TRAFFIC_DRIVERS

ROUTE_IT = "another host port, and serve the host name with `routes` or, in a compose file, the label rmctl.host"


def plan(fleet: ElasticFleet, *manifests: Document, lose: str = "") -> list[Document]:
    """Return the last manifest's placements, or the jobs that the loss would affect."""
    with fleet.store.read() as snapshot:
        draft = Draft(snapshot, lambda: str(uuid.uuid4()), lambda: None)
        results = batch.apply(draft, list(map(read, manifests)), WriteOptions("rmctl", force=True))
        if lose:
            return preview_losses(draft, fleet.manager.fleet.copy(), results, {}, [Loss.parse(lose)])["jobs"]
        return preview_admission(draft, fleet.manager.fleet.copy(), results, CALLER).items[-1]["placements"]


def shop(*entries: Document, **spec: object) -> Document:
    return a_document("bundle", "shop", a_bundle(*entries, **spec))


def asking(vcpu: float) -> Document:
    return a_job_entry(requirements={"requiredCapacity": vcpu})


@pytest.mark.parametrize(("port", "pin"), [("80/tcp", {}), ("443/tcp", {}), ("80/tcp", {"node": "n2"})])
def test_a_job_that_asks_for_the_edges_port_is_told_to_use_a_route(
    fleet: ElasticFleet, port: str, pin: Document
) -> None:
    fleet.join("n2", 8, TRAFFIC_DRIVERS)
    fleet.apply("edge/edge", {"nodes": ""})
    database = a_job_entry("db", requirements={"requiredCapacity": 5}, **pin)
    db, web = plan(fleet, shop(database, a_job_entry(requirements={"requiredHostPorts": [port]}, coLocateWith=["db"])))
    assert db["sentence"].endswith(f"the edge needs {port} on its nodes: give its group {ROUTE_IT}")
    assert web["sentence"].endswith(f"the edge needs {port} on its nodes: give the job {ROUTE_IT}")
    assert db["wouldFit"][-1] == f"its group did not need port {port} (it would run on n2)"
    assert web["wouldFit"][-1] == f"the job did not need port {port} (it would run on n2)"


def test_advice_names_a_bundle_only_once_it_exists(fleet: ElasticFleet) -> None:
    less, more = plan(fleet, shop(asking(6)))[0]["wouldFit"]
    assert less == "the job requested 4 vCPU (it would run on n1)"
    assert more.endswith(": rmctl node join n2 --cpu 8 --pool local")
    fleet.apply("bundle/shop", a_bundle(asking(1)))
    assert plan(fleet, shop(asking(6)))[0]["wouldFit"] == [f"{less}: rmctl edit bundle/shop", more]


def test_advice_does_not_join_a_node_to_a_pool_that_does_not_exist(fleet: ElasticFleet) -> None:
    (job,) = plan(fleet, a_document("pool", "new", a_pool()), shop(asking(1), pool="new"))
    assert job["wouldFit"] == ["a node with 1 vCPU joined pool new"]


def test_advice_after_a_loss_does_not_name_a_new_bundle(fleet: ElasticFleet) -> None:
    fleet.join("n2", 8)
    (job,) = plan(fleet, shop(asking(6)), lose="node/n2")
    assert job["wouldFit"][0] == "the job requested 4 vCPU (it would run on n1)"
