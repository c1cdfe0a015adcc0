"""Jobs and bundles that are not being reconciled keep their traffic, and their changes wait."""

from __future__ import annotations

import pytest

from rmctl.controllers.kinds.bundle.controller import BundleController
from rmctl.controllers.kinds.job.controller import JobController
from rmctl.resources.status.health import health_of
from rmctl.store import queue
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.disruptions import active_role, alive, pause
from tests.support.elastic_fleet import ref_of
from tests.support.traffic_fleet import IP

pytestmark = pytest.mark.slow
BUNDLE, PRIMARY, HOST = "bundle/tv", "job/tv/primary/web", "app.example.com"
BOTH = ["tv/primary/web", "tv/primary/web-2"]
REPLICATED = {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {}}


def run(fleet, bundle=None, **fields):
    web = a_job_entry("web", requirements={"requiredCapacity": 0.5, "requiredHostPorts": ["8101+/tcp"]}, **fields)
    fleet.apply(BUNDLE, a_bundle(web, **bundle or {}))
    fleet.advance(3)


def backends(fleet):
    return [backend.job for backend in fleet.get(f"route/{HOST}").spec.backends]


@pytest.mark.parametrize("paused", [PRIMARY, BUNDLE, "pool/local"])
def test_a_pause_changes_neither_the_route_nor_the_active_replica(fleet, paused):
    run(fleet, REPLICATED, routes=[{"host": HOST}], onDemotion="restart")
    before = (["tv/primary/web"], active_role(fleet, BUNDLE), alive(fleet))
    for is_paused in (True, False):
        pause(fleet, paused, paused=is_paused)
        assert (backends(fleet), active_role(fleet, BUNDLE), alive(fleet)) == before
    assert not fleet.get(PRIMARY).status.kept


@pytest.mark.parametrize("paused", [PRIMARY, BUNDLE])
def test_a_paused_job_keeps_its_address(fleet, paused):
    fleet.apply("address/ingest", {"ip": IP})
    run(fleet, address="ingest")
    before = fleet.get("address/ingest").status.conditions
    pause(fleet, paused)
    assert [node for node, rank in fleet.ranks.items() if rank.held] == [fleet.get(PRIMARY).status.node]
    assert fleet.get("address/ingest").status.conditions == before


def test_a_paused_job_stays_in_another_bundles_ready_list(fleet):
    run(fleet, count=2)
    files = {"list": {"each": "tv/web", "ready": True, "text": "${each.port} "}}
    fleet.apply("bundle/front", a_bundle(a_job_entry("proxy", reloadSignal="HUP", files=files)))
    pause(fleet, PRIMARY)
    assert fleet.files[fleet.get("job/front/primary/proxy").status.instance_id]["list"].split() == ["8101", "8102"]


@pytest.mark.parametrize("fault", ["exit", "unready", "silence"])
def test_a_paused_job_that_stops_serving_fails_over(fleet, fault):
    run(fleet, REPLICATED, routes=[{"host": HOST}])
    pause(fleet, PRIMARY)
    if fault == "exit":
        fleet.exit(PRIMARY, 1)
    elif fault == "unready":
        fleet.set_ready(PRIMARY, ready=False)
    else:
        fleet.unheard.add(fleet.get(PRIMARY).status.node)
    fleet.advance(20)
    assert (backends(fleet), fleet.get(PRIMARY).status.kept) == (["tv/backup/web"], False)


def test_a_job_whose_reconciles_fail_keeps_its_route(fleet, monkeypatch):
    run(fleet, count=2, routes=[{"host": HOST}])
    monkeypatch.setattr(JobController, "decide", lambda *_: 1 / 0)
    fleet.write(lambda tx: queue.enqueue(tx, ref_of(PRIMARY)))
    fleet.advance(10)
    assert (fleet.condition(PRIMARY)[0], backends(fleet)) == ("ReconcileFailed", BOTH)


@pytest.mark.parametrize("reason", ["Paused", "ReconcileFailed"])
def test_a_change_that_has_not_been_acted_on_is_not_the_last_good_version(fleet, monkeypatch, reason):
    run(fleet, count=2)
    with monkeypatch.context() as patch:
        if reason == "Paused":
            pause(fleet, BUNDLE)
        else:
            patch.setattr(BundleController, "decide", lambda *_: 1 / 0)
        fleet.becomes_ready = False
        run(fleet, count=2, env={"VERSION": "bad"})
        assert health_of(fleet.get(BUNDLE)).reason == reason
    pause(fleet, BUNDLE, paused=False)
    fleet.exit(PRIMARY, 1)
    rollout = fleet.get(BUNDLE).status.rollout
    assert (rollout.halt.reason, rollout.cause and rollout.cause.last_good.generation) == ("Failed", 1)
