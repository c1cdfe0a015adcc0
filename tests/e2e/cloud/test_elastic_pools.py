"""An elastic pool launches EC2 instances for unschedulable jobs, and terminates them when they are idle.

EC2 is a mock server. For each launched instance, the test starts an agent with the address and join token from the
instance's user data, as the first boot would.
"""

from __future__ import annotations

import json
import re
import signal

import pytest

from rmctl.controllers.runtime.environment import Threads
from tests.simulation.model.cloud import Fault
from tests.support.cloud_servers import boot, launches, server_of
from tests.support.cloud_sites import Ec2, ec2_error
from tests.support.elastic_pool import FLEET, get
from tests.support.waiting import until

PLANNED = """\
  job/web/primary/app  → new machine 1  a new m5.large in tier spot
  job/web/primary/log  → new machine 1  a new m5.large in tier spot
instances that would be launched
  1  m5.large  spot  aws in eu-central-1a  tier spot  0.1 per hour each
pool/cloud would spend 0.1 per hour; currently 0 per hour
""".splitlines()


@pytest.mark.req("F9", "F12", "F29", "F251", "F252")
def test_two_jobs_share_one_instance_that_is_terminated_when_idle(cloud):
    fleet, site = cloud
    planned = fleet.rmctl("plan", "-f", "-", stdin=FLEET)
    assert (planned.code, planned.out.splitlines()[2:]) == (0, PLANNED)
    assert fleet.rmctl("apply", "-f", "-", stdin=FLEET).code == 0
    user_data = until(lambda: launches(site))[0]
    waiting = get(fleet, "job/web/primary/app")["status"]["conditions"][0]
    assert waiting["reason"] == "Provisioning", waiting
    node = boot(fleet, user_data)
    waited = fleet.rmctl("wait", "bundle/web", "--timeout", "40s")
    assert waited.code == 0, fleet.rmctl("why", "web/primary/app").out + fleet.rmctl("why", "web/primary/log").out
    assert {job["status"]["node"] for job in get(fleet, "jobs")["items"]} == {node}
    assert len(launches(site)) == 1

    assert fleet.rmctl("delete", "bundle/web").code == 0
    until(lambda: any(action == "TerminateInstances" for action, _ in site.requests))
    until(lambda: fleet.rmctl("get", f"node/{node}").code != 0)
    events = json.loads(fleet.rmctl("events", "--for", f"node/{node}", "-o", "json").out)["items"]
    assert [event["type"] for event in events].count("NodeTerminated") == 1
    assert [machine.ended for machine in site.world.listed("eu-central-1")] == [True]
    token = re.findall("RM_JOIN_TOKEN=(.*)", user_data)[0]
    assert token.encode() not in (fleet.directory / "state.db").read_bytes()


def test_a_deleted_node_is_terminated_once_its_job_has_moved_to_another_machine(cloud):
    fleet, site = cloud
    wide = FLEET.replace("requiredCapacity: 1", "requiredCapacity: 2").replace("idleSeconds: 2", "idleSeconds: 600")
    pool, bundle = wide.split("---\n")
    bundle = "\n".join(line for line in bundle.splitlines() if "jobName: log" not in line)
    assert fleet.rmctl("apply", "-f", "-", stdin=f"{pool}---\n{bundle}\n").code == 0
    first = boot(fleet, until(lambda: launches(site))[0])
    assert fleet.rmctl("wait", "bundle/web", "--timeout", "40s").code == 0
    forced = fleet.rmctl("delete", f"node/{first}", "--force", "--reason", "it must go")
    assert (forced.code, "is in use by job/web/primary/app" in forced.err) == (3, True), forced.err
    assert f"rmctl delete node/{first}" in forced.err
    deleted = fleet.rmctl("delete", f"node/{first}", "--no-wait")
    assert deleted.code == 0, deleted.err
    second = boot(fleet, until(lambda: launched if len(launched := launches(site)) == 2 else [])[1])
    until(lambda: [machine.ended for machine in site.world.instances.values()] == [True, False])
    until(lambda: fleet.rmctl("get", f"node/{first}").code == 3)
    assert get(fleet, "job/web/primary/app")["status"]["node"] == second


@pytest.mark.parametrize(("point", "launched"), [("before-apply", 0), ("after-apply", 1)])
def test_an_instance_is_launched_once_after_a_crash_at_a_kill_point(point, launched):
    site = Ec2(Threads())
    with server_of(site, kill_at=point) as fleet:
        pool = FLEET.partition("---")[0]
        spare = "apiVersion: rmctl/v1\nkind: spare-pool\nmetadata: {name: cloud}\n"
        spare += "spec: {pool: cloud, targetCount: 1, shape: {instanceType: m5.large, region: eu-central-1}}\n"
        fleet.rmctl("apply", "-f", "-", stdin=f"{pool}---\n{spare}")
        assert (fleet._processes[0].wait(), len(site.world.instances)) == (-signal.SIGKILL, launched)
        fleet.server("--config", str(fleet.directory / "server.toml"))
        until(lambda: [node["status"]["phase"] for node in get(fleet, "nodes")["items"]] == ["booting"])
        assert len(site.world.instances) == 1


def test_a_restored_server_adopts_its_instances_before_launching_more(cloud):
    """The backup predates the instance, so its node is adopted and the reapplied job runs there."""
    fleet, site = cloud
    pool, bundle = FLEET.replace("idleSeconds: 2", "idleSeconds: 600").split("---\n")
    assert fleet.rmctl("apply", "-f", "-", stdin=pool).code == 0
    backup = str(fleet.directory / "backup.db")
    assert fleet.rmctl("backup", backup).code == 0
    assert fleet.rmctl("apply", "-f", "-", stdin=bundle).code == 0
    node = boot(fleet, until(lambda: launches(site))[0])
    assert fleet.rmctl("wait", "bundle/web", "--timeout", "40s").code == 0
    assert fleet.rmctl("server", "stop").code == 0
    until(lambda: not (fleet.directory / "rmctl.sock").exists())
    until(lambda: fleet.rmctl("restore", backup, "--replace").code == 0)

    fleet.server("--config", str(fleet.directory / "server.toml"))
    (adopted,) = get(fleet, "nodes")["items"]
    assert adopted["metadata"]["name"] == node
    assert fleet.rmctl("wait", f"node/{node}", "--timeout", "40s").code == 0, fleet.rmctl(
        "describe", f"node/{node}"
    ).out
    assert fleet.rmctl("resume", "server", "--yes").code == 0
    until(lambda: fleet.rmctl("audit", "capacity").out == "no differences\n")  # the old processes have exited
    assert fleet.rmctl("apply", "-f", "-", stdin=bundle).code == 0
    assert fleet.rmctl("wait", "bundle/web", "--timeout", "40s").code == 0, fleet.rmctl("why", "web/primary/app").out
    assert {job["status"]["node"] for job in get(fleet, "jobs")["items"]} == {node}
    assert (len(launches(site)), len(site.world.live_instances)) == (1, 1)
    assert fleet.rmctl("audit", "capacity").out == "no differences\n"


def test_a_zone_without_capacity_is_skipped_for_the_next_one(cloud):
    fleet, site = cloud
    site.world.full.add("eu-central-1a")
    two_zones = FLEET.replace("zones: [eu-central-1a]", "zones: [eu-central-1a, eu-central-1b]")
    assert fleet.rmctl("apply", "-f", "-", stdin=two_zones).code == 0
    until(lambda: site.world.live_instances)
    assert [machine.request.zone for machine in site.world.live_instances] == ["eu-central-1b"]
    events = json.loads(fleet.rmctl("events", "--for", "job/web/primary/app", "-o", "json").out)["items"]
    departures = [event["message"] for event in events if event["message"].startswith("is leaving ")]
    assert (len(departures), len(launches(site))) == (1, 2), events


def test_a_tier_without_a_region_uses_the_region_from_the_settings(cloud):
    fleet, site = cloud
    bare = FLEET.replace("      region: eu-central-1\n", "").replace("      zones: [eu-central-1a]\n", "")
    assert fleet.rmctl("apply", "-f", "-", stdin=bare).code == 0
    until(lambda: site.world.live_instances)
    assert [machine.region for machine in site.world.live_instances] == ["eu-central-1"]


@pytest.mark.req("F27")
def test_an_instance_that_boots_late_loses_its_jobs_but_is_usable_once_it_joins(cloud):
    fleet, site = cloud
    assert fleet.rmctl("apply", "-f", "-", stdin=FLEET).code == 0
    until(lambda: [node["status"]["phase"] for node in get(fleet, "nodes")["items"]] == ["booting"])
    short_timeout = FLEET.replace("      idleSeconds: 2\n", "      idleSeconds: 0\n      provisionTimeoutMs: 1000\n")
    assert fleet.rmctl("apply", "-f", "-", stdin=short_timeout).code == 0
    (first,) = launches(site)
    until(lambda: get(fleet, "job/web/primary/app")["status"]["phase"] == "pending")
    status = get(fleet, "job/web/primary/app")["status"]
    assert status["attempt"] == 2, "the job was placed on an instance that had timed out"
    node = boot(fleet, first)
    assert fleet.rmctl("wait", "bundle/web", "--timeout", "40s").code == 0
    assert {job["status"]["node"] for job in get(fleet, "jobs")["items"]} == {node}
    assert len(launches(site)) == 1


def test_a_gpu_job_is_rescheduled_if_its_instance_boots_without_a_gpu(cloud):
    fleet, site = cloud
    types = "{instanceType: m5.large, gpus: [{model: T4, count: 1}], "
    requirements = "{requiredCapacity: 1, requiredGpuModel: T4, requiredGpuCapacity: 1, "
    manifest = FLEET.replace("{instanceType: m5.large, ", types).replace("{requiredCapacity: 1, ", requirements, 1)
    manifest = manifest.replace("[eu-central-1a]", "[eu-central-1a, eu-central-1b]").replace(
        "idleSeconds: 2", "idleSeconds: 0"
    )
    assert fleet.rmctl("apply", "-f", "-", stdin=manifest).code == 0
    without_gpu = boot(fleet, until(lambda: launches(site))[0])
    backoffs = until(lambda: get(fleet, "pool/cloud")["status"]["tiers"][0].get("backoff"))
    reason = f"{without_gpu} reported 0 of the 1 GPUs that the pool declares; check that its image has a GPU driver"
    assert [(backoff.get("zone") or None, backoff["reason"]) for backoff in backoffs] == [(None, reason)]
    assert fleet.rmctl("apply", "-f", "-", stdin=manifest.replace("ami-12c6146b", "ami-1812c061")).code == 0
    second = until(lambda: launched if len(launched := launches(site)) == 2 else [])[1]
    events = fleet.rmctl("events", "--for", "job/web/primary/app").out
    assert f"is leaving {without_gpu}: it has 0 gpu free, 1 needed" in events
    (fleet.directory / "gpus.json").write_text('[{"id": "GPU-7", "class": "gpu", "attributes": {"gpuModel": "T4"}}]')
    node = boot(fleet, second, "--devices", str(fleet.directory / "gpus.json"))
    assert fleet.rmctl("wait", "bundle/web", "--timeout", "40s").code == 0
    status = get(fleet, "job/web/primary/app")["status"]
    assert (status["node"], status["devices"]) == (node, ["GPU-7"])


def test_a_type_with_overstated_capacity_is_not_launched_repeatedly(cloud):
    fleet, site = cloud
    overstated = FLEET.replace("totalCapacity: 2, totalCores: 2", "totalCapacity: 4, totalCores: 4")
    overstated = overstated.replace("[eu-central-1a]", "[eu-central-1a, eu-central-1b]")
    overstated = overstated.replace("requiredCapacity: 1", "requiredCapacity: 3")
    assert fleet.rmctl("apply", "-f", "-", stdin=overstated).code == 0
    for user_data in until(lambda: launched if len(launched := launches(site)) == 2 else []):
        boot(fleet, user_data)
    reason = "m5.large declares 4 vCPU, but the instance has 2"
    for command in (("describe", "pool/cloud"), ("why", "web/primary/app"), ("why", "web/primary/log")):
        until(lambda command=command: reason in " ".join(fleet.rmctl(*command).out.split()))
    assert len(launches(site)) <= 3


@pytest.mark.night
def test_a_refused_audit_is_listed_as_a_problem_until_an_audit_succeeds(cloud):
    fleet, site = cloud
    site.errors["DescribeInstances"] = ec2_error(403, "UnauthorizedOperation", "denied")
    assert fleet.rmctl("apply", "-f", "-", stdin=FLEET).code == 0
    fleet.rmctl("audit", "capacity")
    until(lambda: "AuditRefused" in fleet.rmctl("get", "resources", "--problems").out)
    assert "allow them to list instances" in " ".join(fleet.rmctl("why", "pool/cloud").out.split())
    assert "pool/cloud: aws is refusing" in fleet.rmctl("doctor").out
    assert fleet.rmctl("wait", "pool/cloud", "--for=condition=Ready").code == 0
    until(lambda: site.world.live_instances)
    site.errors.clear()
    fleet.rmctl("audit", "capacity")
    until(lambda: "AuditRefused" not in fleet.rmctl("get", "resources", "--problems").out)


def test_a_pool_reports_rejected_credentials_until_they_work_again(cloud):
    fleet, site = cloud
    site.world.faults["launch"].append(Fault("CREDENTIALS"))
    assert fleet.rmctl("apply", "-f", "-", stdin=FLEET).code == 0
    waited = fleet.rmctl("wait", "pool/cloud", "--for=condition=ProviderDegraded", "--timeout", "60s")
    assert waited.code == 0, waited.err
    message = "aws is rejecting the server's credentials: AuthFailure: simulated: CREDENTIALS"
    for command in ("get", "describe", "why"):
        assert message in " ".join(fleet.rmctl(command, "pool/cloud").out.split()), command
    labels = 'condition="ProviderDegraded",kind="pool",reason="BadCredentials",status="True"'
    assert f"rm_resources{{{labels}}} 1" in fleet.rmctl("metrics").out
    assert fleet.rmctl("apply", "-f", "-", stdin=FLEET.replace("maxNodes: 3", "maxNodes: 4")).code == 0
    recovered = fleet.rmctl("wait", "pool/cloud", "--for=condition=ProviderDegraded=False", "--timeout", "60s")
    assert recovered.code == 0, recovered.err
    until(lambda: site.world.live_instances)


def test_a_corrected_pool_retries_the_launch_immediately(cloud):
    fleet, site = cloud
    wrong = FLEET.replace("{image: ami-12c6146b}", "{image: ami-00000000}")
    assert fleet.rmctl("apply", "-f", "-", stdin=wrong).code == 0
    until(lambda: "InvalidAMIID.NotFound" in fleet.rmctl("why", "web/primary/app").out)
    until(lambda: get(fleet, "job/web/primary/app")["status"]["phase"] == "pending")
    assert site.world.live_instances == []
    assert fleet.rmctl("apply", "-f", "-", stdin=FLEET).code == 0
    until(lambda: site.world.live_instances)


def test_the_jobs_of_an_evicted_machine_are_stopped_and_restart_uncounted(cloud):
    fleet, site = cloud
    strict = FLEET.replace("avoidSpare", "avoidSpare, maxRestartsPerHour: 0").replace("Seconds: 2", "Seconds: 600")
    assert fleet.rmctl("apply", "-f", "-", stdin=strict).code == 0
    first = boot(fleet, until(lambda: launches(site))[0])
    assert fleet.rmctl("wait", "bundle/web", "--timeout", "40s").code == 0
    assert fleet.rmctl("evict", first, "--reason", "test", "--yes").code == 0
    second = boot(fleet, until(lambda: launches(site)[1:])[0])
    assert fleet.rmctl("wait", "bundle/web", "--timeout", "40s").code == 0
    statuses = [job["status"] for job in get(fleet, "jobs")["items"]]
    actual = [(status["node"], status["lastExit"]["cause"], status["restarts"]["lastHour"]) for status in statuses]
    assert actual == [(second, "evicted", 0)] * 2
