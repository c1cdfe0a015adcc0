"""A change of instance type as a user sees it, with a real server, real agents and the mock EC2."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest

from rmctl.cli.demo.instances import read_user_data
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_sites import Ec2
from tests.support.elastic_fleet import SMALL, a_tier
from tests.support.fleet import Fleet
from tests.support.http_serving import a_document
from tests.support.improving import DOUBLE, OVERLAP
from tests.support.waiting import until

VCPUS = {each["instanceType"]: each["totalCapacity"] for each in (SMALL, DOUBLE)}
TIMEOUT_SECONDS = 240


def pool_with(instance_type: Any) -> str:
    tier = a_tier("cloud", candidateInstanceTypes=[instance_type], machine={"image": "ami-12c6146b"})
    return json.dumps(a_document("pool", "default", a_pool(tiers=[tier], disruption={"improve": ["outdated"]})))


def boot(fleet: Fleet, site: Ec2) -> list[str]:
    """Start the agents of new instances, and return the types of all live ones."""
    live = site.world.live_instances
    for instance in live:
        first = read_user_data(base64.b64decode(json.loads(instance.request.user_data)["UserData"]).decode())
        if first.node not in fleet.nodes:
            size = ("--capacity", str(VCPUS[instance.request.instance_type]), "--no-gpus")
            fleet.joined(first.node, first.environment["RM_JOIN_TOKEN"], *size)
    return [instance.request.instance_type for instance in live]


def run_on_small_instances(fleet: Fleet, site: Ec2, count: int) -> None:
    assert fleet.rmctl("apply", "-f", "-", stdin=pool_with(SMALL)).code == 0
    entries = [a_job_entry(f"j{number}", requirements={"requiredCapacity": 2}, **OVERLAP) for number in range(count)]
    bundle = a_document("bundle", "web", a_bundle(*entries, pool="default"))
    assert fleet.rmctl("apply", "-f", "-", stdin=json.dumps(bundle)).code == 0
    until(lambda: boot(fleet, site), lambda types: len(types) == count)
    assert fleet.rmctl("wait", "bundle/web").code == 0


def test_plan_prices_a_change_of_type_and_apply_refers_to_it(cloud: tuple[Fleet, Ec2]) -> None:
    fleet, site = cloud
    run_on_small_instances(fleet, site, 1)
    plan = fleet.rmctl("plan", "-f", "-", stdin=pool_with(DOUBLE))
    assert (plan.code, "plan -f FILE" in plan.out + plan.err) == (0, False), plan
    assert plan.out.splitlines()[-4:] == [
        "pool/default would replace 1 of 1 outdated instance",
        "  cost before  0.1 per hour",
        "  at the peak  0.5 per hour",
        "  afterwards   0.4 per hour",
    ]
    applied = fleet.rmctl("apply", "-f", "-", stdin=pool_with(DOUBLE))
    assert ("will replace 1 outdated instance" in applied.err, "`rmctl plan -f FILE`" in applied.err) == (True, True)
    until(lambda: len(site.world.live_instances) == 2)
    (during,) = json.loads(fleet.rmctl("plan", "-f", "-", "-o", "json", stdin=pool_with(DOUBLE)).out)["replacements"]
    assert (during["replaced"], during["perHour"]) == (1, {"before": 0.5, "peak": 0.5, "after": 0.4})
    unchanged = fleet.rmctl("plan", "-f", "-", stdin=pool_with(DOUBLE))
    assert "would replace 1 of 1" in unchanged.out
    assert "Nothing would change, apart from the rollout in progress." in unchanged.err


@pytest.mark.night
@pytest.mark.timeout(600)
def test_the_jobs_of_three_small_instances_share_one_large_one(cloud: tuple[Fleet, Ec2]) -> None:
    fleet, site = cloud
    run_on_small_instances(fleet, site, 3)
    plan = fleet.rmctl("plan", "-f", "-", "-o", "json", stdin=pool_with(DOUBLE))
    assert json.loads(plan.out)["replacements"][0]["perHour"] == {"before": 0.3, "peak": 0.7, "after": 0.4}
    assert fleet.rmctl("apply", "-f", "-", stdin=pool_with(DOUBLE)).code == 0
    until(lambda: boot(fleet, site), lambda types: types.count("m5.large") < 3, timeout=TIMEOUT_SECONDS)
    fleet.rmctl("promote", "pool/default")  # the first instance would prove itself for five minutes
    types = until(lambda: boot(fleet, site), lambda types: "m5.large" not in types, timeout=TIMEOUT_SECONDS)
    assert (types, len(site.world.instances)) == (["m5.2xlarge"], 4)
    assert fleet.rmctl("wait", "bundle/web").code == 0
