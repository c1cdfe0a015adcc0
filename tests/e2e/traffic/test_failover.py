"""The rules of failover, routes and addresses, with the real controllers on a virtual clock."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import boto3
import pytest

from rmctl.api.http.problems import Problem
from rmctl.cli.views.losses import loss_lines
from rmctl.controllers.fleet import drains
from rmctl.controllers.kinds.bundle.traffic import HANDOVER_RECHECK_SECONDS
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.resources.records.floating import Rank
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.ec2_addresses import strict_addresses
from tests.support.elastic_fleet import a_tier
from tests.support.failover_bundle import ACME, BACKUP, HOST, PORT, PRIMARY, active, first_alert, node_of, run, switch
from tests.support.traffic_fleet import IP, TrafficFleet


def test_an_exit_switches_and_nothing_fails_back(fleet: TrafficFleet) -> None:
    run(fleet, files={"state": {"text": "${replica.state} ${replica.term}", "fill": True}})
    fleet.exit(PRIMARY, 1)
    assert active(fleet) == ("backup", 2, "Exited")
    fleet.advance(70, step=1)
    files = [fleet.files[fleet.get(job).status.instance_id]["state"] for job in (PRIMARY, BACKUP)]
    assert (active(fleet), files) == (("backup", 2, "Exited"), ["standby 2", "active 2"])


def test_a_recent_switch_holds_back_a_failing_probe_for_fifteen_seconds(fleet: TrafficFleet) -> None:
    run(fleet)
    switch(fleet, "backup")
    fleet.set_ready(BACKUP, ready=False)
    fleet.advance(14)
    assert active(fleet) == ("backup", 2, "Requested")
    fleet.advance(1.5)
    assert active(fleet) == ("primary", 3, "NotReady")


def test_silence_counts_only_while_the_standby_is_heard(fleet: TrafficFleet) -> None:
    run(fleet)
    fleet.unheard = set("abc")
    fleet.advance(4)
    fleet.unheard = {node_of(fleet, PRIMARY)}
    fleet.advance(4)
    fleet.unheard = set()
    fleet.advance(1)
    assert active(fleet) == ("primary", 1, "Initial")
    fleet.unheard = {node_of(fleet, PRIMARY)}
    fleet.advance(2)
    assert active(fleet) == ("backup", 2, "Overdue")


def test_a_switch_to_an_unfit_replica_needs_force(fleet: TrafficFleet) -> None:
    run(fleet)
    fleet.set_ready(BACKUP, ready=False)
    assert fleet.condition("bundle/tv", "NoStandby") == (
        "NoStandby",
        "has no ready standby: tv/backup/web is not ready",
    )
    with pytest.raises(Problem, match="the backup replica cannot serve: tv/backup/web is not ready"):
        switch(fleet, "backup")
    switch(fleet, "backup", force=True)
    switch(fleet, "backup")
    assert active(fleet) == ("backup", 2, "Requested")


def test_each_update_begins_with_the_standby_and_switches_once(fleet: TrafficFleet) -> None:
    run(fleet)
    for version, expected in (("2", ("backup", 2, "Planned")), ("3", ("primary", 3, "Planned"))):
        run(fleet, env={"V": version})
        fleet.advance(6)  # the standby is watched before the switch
        assert (active(fleet), fleet.is_running()) == (expected, True)


def test_a_drained_job_runs_until_its_address_has_left(fleet: TrafficFleet) -> None:
    fleet.apply("address/ingest", {"ip": IP})
    run(fleet, {}, address="ingest", command=["serve", "${address}"])
    old = fleet.get(PRIMARY).status
    assert fleet.agents[old.node].starts[0].spec.command == ("serve", IP)
    fleet.write(lambda tx: drains.request(tx, old.node, {}))
    assert (active(fleet)[2], fleet.get(PRIMARY).status.pending_stops[0].waiting_for) == (
        "Planned",
        ("address/ingest",),
    )
    fleet.advance(3)
    assert fleet.get("address/ingest").status.ranks == {node_of(fleet, BACKUP): 100}
    assert fleet.is_running()


def test_a_demoted_job_restarts_once_without_counting_a_failure(fleet: TrafficFleet) -> None:
    run(fleet, onDemotion="restart")
    switch(fleet, "backup")
    fleet.advance(3)
    statuses = [fleet.get(job).status for job in (PRIMARY, BACKUP)]
    assert [(each.phase, each.attempt, each.restarts.last_hour) for each in statuses] == [
        ("running", 2, 0),
        ("running", 1, 0),
    ]


def test_an_address_stays_until_its_demoted_job_has_left_the_routes_and_can_close(fleet: TrafficFleet) -> None:
    fleet.apply("address/ingest", {"ip": IP})
    fleet.apply("edge/edge", {"nodes": ""})
    run(fleet, {}, address="ingest", routes=[{"listen": "7000/tcp"}], onDemotion="restart")
    fleet.executed.clear()
    switch(fleet, "backup")
    commands = [kind for kind in fleet.executed if kind != "StartJob"]
    assert commands[: commands.index("SetRank")].count("WriteFiles") == 3  # one per edge node
    fleet.advance(3)
    assert (fleet.get("address/ingest").status.holders, fleet.get(PRIMARY).status.attempt) == (
        (node_of(fleet, BACKUP),),
        2,
    )


def test_traffic_problems_raise_alerts(fleet: TrafficFleet) -> None:
    fleet.apply("address/ingest", {"ip": IP})
    run(fleet, {}, address="ingest", routes=[{"host": HOST}])
    alerts = [first_alert(fleet, f"route/{HOST}")]
    fleet.apply("edge/edge", {"nodes": "", "acme": ACME})
    fleet.advance(3)
    fleet.set_ready(BACKUP, ready=False)
    fleet.facts.ranks(node_of(fleet, BACKUP), (Rank(IP, held=True),))
    fleet.write(lambda _: None)
    fleet.clock.time += 1
    fleet.facts.heartbeats(list(fleet.agents))
    fleet.write(lambda _: None)
    alerts += [first_alert(fleet, name) for name in (f"route/{HOST}", "bundle/tv", "address/ingest")]
    assert alerts == [("NoEdge", 10), ("NoCertificate", 10), ("NoStandby", 2), ("Contested", 1)]


def test_old_and_new_users_agree_on_the_replica_without_failover(fleet: TrafficFleet) -> None:
    user = a_bundle(a_job_entry(env={"TV": "${job.tv/web.address}"}))
    run(fleet, {})
    fleet.apply("bundle/old", user)
    fleet.exit(PRIMARY, 1)
    fleet.advance(5)
    fleet.apply("bundle/new", user)
    assert [fleet.get(f"job/{name}/primary/web").spec.peers["tv/web"][0].job for name in ("old", "new")] == [
        "tv/backup/web"
    ] * 2


def test_replicas_with_data_do_not_fail_over_by_default(fleet: TrafficFleet) -> None:
    run(fleet, {}, routes=[{"host": HOST}], image="db:1", container={"volumes": {"/data": "data"}})
    fleet.exit(PRIMARY, 1)
    fleet.advance(5)
    assert active(fleet) == ("primary", 1, "Initial")


def test_a_plan_says_where_traffic_goes_after_a_loss(fleet: TrafficFleet) -> None:
    fleet.apply("address/ingest", {"ip": IP})
    fleet.apply("edge/edge", {"nodes": ""})
    run(fleet, {}, address="ingest", routes=[{"listen": "7000/tcp"}])
    lost, other = node_of(fleet, PRIMARY), node_of(fleet, BACKUP)
    assert [" ".join(line.split()) for line in loss_lines(fleet.lose(f"node/{lost}"))][2:6] == [
        "TRAFFIC GAP TO",
        f"address/ingest 2.8s {other}",
        f"route/7000-tcp 2s {other}; clients that DNS sends to {lost} still fail",
        (
            "Assumes that the node stops responding for good, and no server fails with it. "
            "If one of several does, a failover takes about 15s."
        ),
    ]


def test_a_route_says_what_it_is_missing(fleet: TrafficFleet) -> None:
    run(fleet, {}, routes=[{"host": HOST}])
    assert fleet.condition(f"route/{HOST}")[0] == "NoEdge"
    fleet.apply("edge/edge", {"nodes": ""})
    fleet.advance(1)
    assert fleet.condition(f"route/{HOST}") == (
        "NoCertificate",
        "has no valid certificate: set `certificate` in the route, or `acme` in the edge",
    )
    fleet.apply("edge/edge", {"allow": {"default": ["*.example.org"]}})
    assert fleet.condition(f"route/{HOST}") == (
        "NotAllowed",
        "is not served, because the edge allows project default only *.example.org",
    )
    assert HOST not in fleet.files[fleet.get("job/rmctl-edge/primary/a").status.instance_id]["proxy.conf"]


def test_a_host_moves_between_bundles(fleet: TrafficFleet) -> None:
    run(fleet, {}, routes=[{"host": HOST}])
    fleet.apply("bundle/next", a_bundle(a_job_entry(requirements=PORT, routes=[{"host": HOST}])))
    run(fleet, {})
    fleet.advance(HANDOVER_RECHECK_SECONDS)  # until then, the old bundle keeps serving it
    assert fleet.get(f"route/{HOST}").spec.bundle == "next"
    fleet.delete("bundle/next")
    assert (fleet.list("route"), fleet.get("bundle/next")) == ((), None)


def test_a_failing_host_is_ordered_four_times_in_an_hour(fleet: TrafficFleet) -> None:
    fleet.apply("edge/edge", {"nodes": "", "acme": ACME})
    run(fleet, {}, routes=[{"host": HOST}])
    fleet.advance(3600, step=60)
    assert len(fleet.orders) == 4
    assert fleet.condition(f"route/{HOST}", "CertificateFailed")[1].startswith("no such host. Retrying at")


@pytest.mark.night
def test_an_elastic_ip_follows_the_job_although_a_response_is_lost(fleet: TrafficFleet) -> None:
    calls = []

    @contextmanager
    def calling(_service: str, _region: str) -> Iterator[Any]:
        yield ec2
        calls.append(fleet.clock.time)
        if len(calls) == 1:
            raise CallFailed("UNKNOWN", "the connection was closed")

    def to_mock(params: Any, **_: Any) -> None:
        """The fleet's instances exist only in its own model of EC2."""
        for ids in filter(None, (params.get("InstanceIds"), *(each["Values"] for each in params.get("Filters", ())))):
            ids[0] = instances[ids[0]]

    fleet.apply("pool/cloud", a_pool(tiers=[a_tier()]))
    run(fleet, {"pool": "cloud"})
    fleet.wait(fleet.is_running, 600)
    with strict_addresses():
        ec2 = boto3.session.Session("key", "secret", region_name="eu-west-1").client("ec2")
        launched = ec2.run_instances(ImageId="ami-12c6146b", MinCount=2, MaxCount=2)["Instances"]
        instances = defaultdict([each["InstanceId"] for each in launched].pop)
        allocation = ec2.allocate_address(Domain="vpc")["AllocationId"]
        ec2.meta.events.register("provide-client-params.ec2", to_mock)
        fleet.ec2 = calling
        fleet.apply("address/ingest", {"aws": {"region": "eu-west-1", "allocation": allocation}})
        run(fleet, {"pool": "cloud"}, address="ingest")
        fleet.advance(5)
        for role in ("primary", "backup"):
            switch(fleet, role)
            node = fleet.get(f"node/{node_of(fleet, f'job/tv/{role}/web')}")
            fleet.advance(5)
            assert fleet.get("address/ingest").status.holders == (node.name,)
            assert (
                ec2.describe_addresses()["Addresses"][0]["InstanceId"]
                == instances[node.status.provider_id.rpartition("/")[2]]
            )
