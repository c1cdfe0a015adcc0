"""A spare pool replaces each spare that takes a job, and terminates the coldest spares above its target.

The test runs a local EC2 server, and starts an agent for each instance that is launched there.
"""

from __future__ import annotations

import re

import pytest
from anyio.from_thread import start_blocking_portal

from rmctl.api.proto import agent_pb2 as wire
from tests.support.cloud_servers import boot, launches
from tests.support.elastic_pool import get
from tests.support.fake_agents import FakeAgents, a_hello
from tests.support.fleet import Fleet
from tests.support.waiting import until

POOL = """\
apiVersion: rmctl/v1
kind: pool
metadata: {name: cloud}
spec:
  tiers:
    - {name: own, kind: local-servers, scaleOut: fixed}
    - name: spot
      kind: aws
      scaleOut: elastic
      region: eu-central-1
      idleSeconds: 1
      machine: {image: ami-12c6146b}
      candidateInstanceTypes:
        - {instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 8192, pricePerHour: 0.1}
---
apiVersion: rmctl/v1
kind: template
metadata: {name: encode}
spec: {images: ["encode:1"]}
"""
SPARES = """\
apiVersion: rmctl/v1
kind: spare-pool
metadata: {name: cloud}
spec:
  pool: cloud
  targetCount: COUNT
  shape: {instanceType: m5.large, region: eu-central-1}
  warmFor: [encode]
"""
JOB = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: app}
spec:
  pool: cloud
  jobs:
    - jobName: main
      command: [sh, -c, 'until test -e GATE; do sleep 0.1; done; touch ready; exec sleep 1000']
      readiness: {exec: [test, -e, ready], periodSeconds: 1}
      migrationStrategy: overlap
      requirements: {requiredCapacity: 1.5, onRuntimeFailure: avoidSpare}
"""


def apply(fleet: Fleet, text: str) -> str:
    result = fleet.rmctl("apply", "-f", "-", stdin=text)
    assert result.code == 0, result.err
    return result.out


def spares(fleet: Fleet):
    return get(fleet, "spare-pool/cloud")["status"]


def a_condition(status, type_: str):
    condition = next((entry for entry in status["conditions"] if entry["type"] == type_), {})
    return condition.get("status"), condition.get("message")


def test_a_plan_shows_a_spare_pools_instances_price_and_shortfall(cloud):
    fleet, _ = cloud
    full = "tier spot is at its cap (2 of 2 nodes): raise its maxNodes, or lower targetCount"
    few = POOL.replace("idleSeconds: 1\n", "idleSeconds: 1\n      maxNodes: 2\n", 1)
    planned = fleet.rmctl("plan", "-f", "-", stdin=f"{few}---\n{SPARES.replace('COUNT', '3')}")
    assert (planned.code, planned.out.splitlines()[2:]) == (
        0,
        [
            "spare-pool/cloud would be created",
            f"  spare-pool/cloud would have too few spares: {full}",
            "instances that would be launched",
            "  2  m5.large  on-demand  aws in eu-central-1  tier spot  0.1 per hour each",
            "pool/cloud would spend 0.2 per hour; currently 0 per hour",
        ],
    ), planned.err


@pytest.mark.req("F226", "F234", "F235", "F238", "F243")
def test_a_consumed_spare_is_replaced_and_deleting_the_spare_pool_terminates_only_idle_spares(cloud):
    fleet, site = cloud
    invalid = SPARES.replace("COUNT", "2").replace("m5.large", "m5.huge")
    rejected = fleet.rmctl("apply", "-f", "-", stdin=f"{POOL}---\n{invalid}")
    assert rejected.code == 2
    assert (
        '"m5.huge" is not an instance type of tier spot, the first elastic tier in pool cloud: m5.large' in rejected.err
    )
    assert fleet.rmctl("get", "pool/cloud").code == 3

    apply(fleet, f"{POOL}---\n{SPARES.replace('COUNT', '2')}")
    first = [boot(fleet, user_data) for user_data in until(lambda: len(launches(site)) == 2 and launches(site))]
    assert fleet.rmctl("wait", "spare-pool/cloud", "--timeout", "60s").code == 0, (
        fleet.rmctl("why", "sp/cloud").out + fleet.rmctl("get", "nodes").out + fleet.rmctl("queue").out
    )
    assert get(fleet, "pool/cloud")["status"]["spareTarget"] == 2

    gate = fleet.directory / "gate"
    gate.touch()
    apply(fleet, JOB.replace("GATE", str(gate)))
    assert fleet.rmctl("wait", "bundle/app", "--timeout", "60s").code == 0, fleet.rmctl("why", "app/main").out
    taken = get(fleet, "job/app/primary/main")["status"]["node"]
    assert taken in first
    third = until(lambda: len(launches(site)) == 3 and launches(site))[2]
    status = spares(fleet)
    assert (status["effective"], status["prospective"], status["consumedLastHour"]) == (2, 1, 1)
    assert a_condition(status, "Underflow") == ("True", "1 of 2 spares, 1 provisioning, 0 warm")
    assert "1 of 2 spares, 1 provisioning" in fleet.rmctl("get", "spare-pools").out
    boot(fleet, third)
    assert fleet.rmctl("wait", "spare-pool/cloud", "--timeout", "60s").code == 0

    assert fleet.rmctl("delete", "spare-pool/cloud").code == 0
    until(lambda: len(get(fleet, "nodes")["items"]) == 1)
    assert get(fleet, "job/app/primary/main")["status"]["node"] == taken
    assert len(launches(site)) == 3
    assert sorted(instance.ended for instance in site.world.listed("eu-central-1")) == [False, True, True]


@pytest.mark.req("F225", "F227", "F231", "F233", "F241")
def test_lowering_the_target_terminates_the_coldest_spares_without_affecting_a_migration(cloud):
    fleet, site = cloud
    apply(fleet, POOL)
    gate = fleet.directory / "gate"
    gate.touch()
    for name in ("own-a", "own-b"):
        token = fleet.rmctl("node", "token", name, "--pool", "cloud").out.strip()
        fleet.joined(name, token, "--capacity", "2", "--no-gpus")
    apply(fleet, JOB.replace("GATE", str(gate)))
    assert fleet.rmctl("wait", "bundle/app", "--timeout", "60s").code == 0, fleet.rmctl("why", "app/main").out

    apply(fleet, SPARES.replace("COUNT", "3"))
    scripts = until(lambda: len(launches(site)) == 3 and launches(site))
    tokens = dict(
        re.findall(r"RM_JOIN_TOKEN=(\S+)\nRMCTL_AGENT_FLAGS=--node (\S+)", script)[0][::-1] for script in scripts
    )
    warm = sorted(tokens)[1]
    until(lambda: all(get(fleet, f"node/{name}")["status"].get("providerId") for name in tokens))

    def hello(name: str) -> wire.Hello:
        greeting = a_hello(name)
        greeting.join_token = tokens[name]
        greeting.inventory.images.extend(["encode:1"] if name == warm else [])
        return greeting

    fakes = FakeAgents(f"unix:{fleet.directory}/agents.sock", sorted(tokens), hello=hello)
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(fakes.running()):
        assert fleet.rmctl("wait", "spare-pool/cloud", "--timeout", "60s").code == 0, (
            fleet.rmctl("why", "sp/cloud").out + fleet.rmctl("get", "nodes").out + fleet.rmctl("queue").out
        )
        gate.unlink()  # so that the move cannot finish
        source = get(fleet, "job/app/primary/main")["status"]["node"]
        target = {"own-a": "own-b", "own-b": "own-a"}[source]
        requested = fleet.rmctl("migrate", "app/main", "--to", target, "--no-wait")
        assert requested.code == 0, requested.err
        printed = apply(fleet, SPARES.replace("COUNT", "1"))
        assert printed.splitlines() == [
            "spare-pool/cloud configured",
            "  targetCount: 3 → 1 (excess spares are terminated, coldest first)",
        ]
        until(lambda: sum(instance.ended for instance in site.world.listed("eu-central-1")) == 2)
        until(lambda: fleet.rmctl("get", f"node/{warm}").code == 0 and len(get(fleet, "nodes")["items"]) == 3)
        status = spares(fleet)
        assert [(spare["name"], spare["warmth"]) for spare in status["nodes"]] == [(warm, 1)]
        assert status["lastDiff"] == [{"field": "targetCount", "before": 3, "after": 1}]
        gate.touch()
        until(lambda: get(fleet, "job/app/primary/main")["status"]["node"] == target)
        (move,) = get(fleet, "migrations", "--all")["items"]
        name = f"migration/{move['metadata']['name']}"
        assert until(lambda: get(fleet, name)["status"].get("outcome")) == "done"


@pytest.mark.night
def test_a_mistyped_command_stays_within_its_launch_limit_and_names_the_remedy(cloud):
    fleet, site = cloud
    pool = POOL.replace("  tiers:\n", "  limits: {machinesPerJobPerHour: 2}\n  tiers:\n")
    apply(fleet, f"{pool}---\n{SPARES.replace('COUNT', '1').replace('[encode]', '[]')}")
    spare = boot(fleet, until(lambda: launches(site))[0])
    until(lambda: a_condition(spares(fleet), "Ready")[0] == "True")

    apply(fleet, re.sub(r"command: .*", "command: [ffmpge, -i, x]", JOB))
    job = "job/app/primary/main"
    remedy = until(lambda: a_condition(get(fleet, job).get("status", {"conditions": ()}), "Stalled")[1])
    assert "ffmpge" in remedy
    assert remedy.endswith("the tier's `machine`, then run `rmctl restart app/primary/main` to retry immediately")
    assert "NoProgram" in fleet.rmctl("get", job).out
    until(lambda: [node["name"] for node in spares(fleet)["nodes"]] == [spare])
    assert len(launches(site)) <= 1 + 2

    booked = fleet.rmctl(
        "reserve", "r", "--pool", "cloud", "--cpu", "0.5", "--for", "1h", "--start", "2099-01-01T00:00:00Z"
    )
    assert f"reservation/r keeps {spare} running until it starts, even if idle: 0.1 per hour" in booked.err

    apply(fleet, JOB.replace("GATE", "/"))
    until(lambda: get(fleet, job)["status"]["phase"] == "running")
    assert not get(fleet, f"node/{spare}")["status"]["spare"].get("returnable")
