"""A spec that can no longer be expanded holds its jobs, while failover, routes and addresses go on."""

from __future__ import annotations

import pytest

from tests.support import previews
from tests.support.builders import a_bundle
from tests.support.elastic_fleet import ref_of
from tests.support.traffic_fleet import IP, TRAFFIC_DRIVERS, traffic_fleet

BUNDLE, PRIMARY, BACKUP = "bundle/tv", "job/tv/primary/web", "job/tv/backup/web"
SERVICE, HOST = "node-service/logs", "app.example.com"
BASE = {"command": ["serve"], "requirements": {"requiredCapacity": 0.5, "requiredHostPorts": ["8101+/tcp"]}}
WEB = {"jobName": "web", "template": "base"}
REPLICATED = {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {}}


def delete_template(fleet):
    fleet.delete("template/base")


def add_conflict(fleet):
    fleet.apply("template/base", {"workingDir": "/needs/an/image"})


@pytest.fixture
def fleet(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as instance:
        instance.set_up(3)
        instance.apply("template/base", BASE)
        yield instance


def run(fleet, *entries, **fields):
    fleet.apply(BUNDLE, a_bundle(*entries, **fields))
    fleet.advance(3)


def backends(fleet):
    return [backend.job for backend in fleet.get(f"route/{HOST}").spec.backends]


def instances(fleet):
    return {job.name: (job.generation, job.status.instance_id) for job in fleet.list("job")}


@pytest.mark.parametrize("damage", [delete_template, add_conflict])
def test_a_dead_node_fails_over_and_the_route_follows(fleet, damage):
    run(fleet, WEB | {"routes": [{"host": HOST}]}, **REPLICATED)
    before = instances(fleet)
    damage(fleet)
    assert (instances(fleet), backends(fleet)) == (before, ["tv/primary/web"])
    fleet.unheard = {fleet.get(PRIMARY).status.node}
    fleet.advance(4)
    active = fleet.get(BUNDLE).status.active
    assert (active.role, active.term, backends(fleet)) == ("backup", 2, ["tv/backup/web"])
    assert fleet.condition(BUNDLE, "Stalled")[0] == "InvalidSpec"


def test_an_address_follows_the_active_replica(fleet):
    fleet.apply("address/ingest", {"ip": IP})
    run(fleet, WEB | {"address": "ingest"}, **REPLICATED)
    delete_template(fleet)
    fleet.exit(PRIMARY, 1)
    fleet.advance(8)
    assert fleet.get("address/ingest").status.ranks[fleet.get(BACKUP).status.node] == 100


def test_a_ready_list_drops_a_job_that_is_not_ready(fleet):
    backends_file = {"each": "web", "ready": True, "text": "${each.port} "}
    proxy = {"jobName": "proxy", "command": ["proxy"], "reloadSignal": "HUP", "files": {"list": backends_file}}
    run(fleet, WEB | {"count": 2}, proxy)
    delete_template(fleet)
    fleet.set_ready(PRIMARY, ready=False)
    fleet.advance(3)
    assert fleet.files[fleet.get("job/tv/primary/proxy").status.instance_id]["list"].split() == ["8102"]


def test_a_halted_rollout_and_its_surplus_job_stay_as_they_are(fleet):
    run(fleet, WEB | {"count": 3})
    fleet.becomes_ready = False
    run(fleet, WEB | {"count": 2, "env": {"V": "2"}})
    fleet.exit(PRIMARY, 1)

    def state():
        status = fleet.get(BUNDLE).status
        return status.rollout, status.held, status.surplus, [job.document for job in fleet.list("job")]

    before = state()
    delete_template(fleet)
    assert (state(), before[1:3]) == (before, (("tv/primary/web-2",), ("tv/primary/web-3",)))


def test_a_bundle_without_jobs_starts_once_its_template_is_back(fleet):
    delete_template(fleet)
    run(fleet, WEB | {"routes": [{"host": HOST}]}, **REPLICATED)
    assert (fleet.condition(BUNDLE, "Stalled")[0], fleet.list("job")) == ("InvalidSpec", ())
    fleet.apply("template/base", BASE)
    fleet.advance(3)
    assert (fleet.condition(BUNDLE)[0], backends(fleet)) == ("AllRunning", ["tv/primary/web"])


@pytest.mark.parametrize("damage", [delete_template, add_conflict])
def test_a_node_service_follows_its_nodes_with_the_version_that_is_running(fleet, damage):
    fleet.apply(SERVICE, {"pool": "local", "job": {"template": "base"}})
    damage(fleet)
    fleet.join("d", 4, TRAFFIC_DRIVERS)
    fleet.delete("node/a")
    fleet.advance(3)
    jobs = {job.status.node: (job.spec.command, job.status.phase) for job in fleet.list("job")}
    assert (jobs, fleet.get("node/a")) == (dict.fromkeys("bcd", (("serve",), "running")), None)
    assert fleet.condition(SERVICE)[0] == "InvalidSpec"


def test_a_plan_shows_the_held_jobs_as_running(fleet):
    run(fleet, WEB)
    fleet.apply(SERVICE, {"pool": "local", "job": {"template": "base", "requirements": {"requiredCapacity": 0.1}}})
    delete_template(fleet)
    with previews.sandbox_of(fleet.store, fleet.manager.fleet) as sandbox:
        plan = previews.run_previews(sandbox, ref_of(BUNDLE), ref_of(SERVICE))
    assert [job.outcome for job in plan] == ["runs"] * 4
