"""The output of `why`, `get`, `describe` and the web UI as instances are launched, rejected and terminated."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

from rmctl.api.http.pages.detail import detail
from rmctl.cli.views.previews import launch_lines
from rmctl.controllers.fleet import drains, interruptions
from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.catalog_status import CatalogStatus
from rmctl.resources.kinds.pool import TierStatus
from rmctl.resources.wire import to_wire
from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_sites import ec2_error
from tests.support.cloud_stage import REGIONS
from tests.support.elastic_fleet import BOOT_SECONDS, SMALL, ZONES, ElasticFleet, a_tier
from tests.support.presenting import summarize

POOL, BUNDLE, JOB = "pool/local", "bundle/b", "job/b/primary/web"
LARGE = {**SMALL, "instanceType": "m5.xlarge", "totalCapacity": 4}
BACKOFFS = "Backing off after failed launches"


def submit(fleet: ElasticFleet, **tier: Any) -> None:
    fleet.apply(POOL, a_pool(tiers=[a_tier(**tier)]))
    fleet.apply(BUNDLE, a_bundle(a_job_entry()))


def start(fleet: ElasticFleet, **tier: Any) -> str:
    """Submit a job, wait until it is running, and return its node."""
    submit(fleet, **tier)
    fleet.wait(fleet.is_running, BOOT_SECONDS + 2)
    return fleet.get(JOB).status.node


def sections(fleet: ElasticFleet, name: str) -> dict[str, Any]:
    return {section.title: section.rows for section in fleet.why(name).sections}


def test_a_rejected_termination_is_quoted_and_uncordon_is_never_suggested(fleet: ElasticFleet) -> None:
    name = start(fleet, idleSeconds=5)
    node, drain = f"node/{name}", f"drain/{name}"
    instance = fleet.get(node).status.provider_id
    fleet.site.termination_errors.extend([ec2_error(400, "OperationNotPermitted", "protected")] * 9)
    fleet.delete(BUNDLE)
    fleet.advance(15)
    reasons = fleet.why(node)
    assert reasons.headline == (
        f"{node}: aws rejected the termination of {instance}, which may still be running and incurring charges: "
        "OperationNotPermitted: protected."
    )
    assert "termination protection" in sections(fleet, node)["To stop paying for the instance"][0]
    assert "termination requested: drained: no jobs" in str(sections(fleet, node)["Events (newest first)"])
    assert (reasons.steps, fleet.why(drain).steps) == ((f"rmctl get {node} -w",), (f"rmctl why {node}",))
    assert reasons.steps_after_describe == reasons.steps
    assert "uncordon" not in str(fleet.get(drain).status.conditions)
    fleet.site.termination_errors.clear()
    fleet.wait(lambda: fleet.get(node) is None, 60)
    assert fleet.why(drain).steps == ("rmctl get nodes",)


def test_a_move_shows_the_eviction_only_if_that_comes_before_its_own_deadline(fleet: ElasticFleet) -> None:
    title = "If this phase times out"
    node = start(fleet)
    fleet.write(lambda tx: drains.request(tx, node, {"force": True, "timeoutMs": 3_600_000}))
    assert re.fullmatch(
        rf"the move will be aborted in \w+, and the job will stay on {node}", sections(fleet, JOB)[title][0]
    )
    fleet.write(lambda tx: interruptions.record(tx, node, {"deadline": rfc3339(fleet.clock.time + 120)}))
    assert sections(fleet, JOB)[title] == (
        f"the forced drain of {node} will evict the job in 1m30s; it will be down until it starts elsewhere",
    )


@pytest.mark.parametrize("cause", ["update", "drain"])
@pytest.mark.parametrize("refused", [False, True])
def test_a_running_job_shows_the_launch_that_it_is_waiting_for(fleet: ElasticFleet, cause: str, refused: bool) -> None:
    node = start(fleet, candidateInstanceTypes=[SMALL, LARGE])
    fleet.cloud.full = set(ZONES) if refused else set()
    if cause == "update":
        fleet.apply(BUNDLE, {"jobs": [a_job_entry(requirements={"requiredCapacity": 3})]})
    else:
        fleet.write(lambda tx: drains.request(tx, node, {}))
    fleet.advance(2)
    shown = sections(fleet, JOB)
    if refused:
        assert "InsufficientInstanceCapacity" in shown[BACKOFFS][0][-1]
    else:
        assert shown["Cloud instance"][0][-1].startswith("aws m5.xlarge" if cause == "update" else "aws m5.large")
        assert [row[1] for row in shown["Cloud instance"]] == ["requested", "launched", "connected"]
        assert shown["If it does not join"][0] == "its jobs will be rescheduled in 9m58s"


def test_a_boot_timeout_is_not_reported_as_a_rejected_launch(fleet: ElasticFleet) -> None:
    submit(fleet, provisionTimeoutMs=20_000)
    fleet.cloud.live_instances[0].boots = False
    fleet.advance(25, step=5)
    reasons = fleet.why(JOB)
    assert "did not connect within 20s" in sections(fleet, JOB)[BACKOFFS][0][-1]
    assert "m5.large is being avoided until" in str(reasons)
    assert not re.search("Refused|Rejected", str(reasons))


def test_an_abandoned_launch_is_not_counted_as_capacity(fleet: ElasticFleet) -> None:
    fleet.cloud.outages[REGIONS["aws"]] = "UNKNOWN"
    submit(fleet, provisionTimeoutMs=15_000)
    fleet.advance(40, step=5)
    (abandoned,) = fleet.list("node")
    detail = summarize(to_wire(abandoned)).detail
    assert detail == fleet.condition(f"node/{abandoned.name}")[1]
    assert detail.startswith("its launch was abandoned: aws did not accept the launch within 15s: ")
    assert fleet.condition(POOL)[1].startswith(
        "0 nodes, 0 of 0 vCPU claimed, 1 job waiting, 1 abandoned launch; "
        "aws is not responding: cannot check whether the launch succeeded: "
    )
    assert fleet.get(POOL).status.tiers[0].prospective == 0


def test_describe_groups_the_rejected_launches_of_a_spot_tier(fleet: ElasticFleet) -> None:
    fleet.cloud.full = set(ZONES)
    types = [{**SMALL, "instanceType": f"m{generation}.large"} for generation in range(3, 8)]
    submit(fleet, launchMode="spot", candidateInstanceTypes=types)
    pairs = [(fact.label, fact.text) for fact in fleet.why(POOL).facts]
    assert ("Tier spot", "aws, elastic, spot, binpack") in pairs
    (avoided,) = (text for label, text in pairs if label == "Avoiding")
    assert avoided.startswith(f"m3.large, m4.large, m5.large and 2 more in {ZONES[0]} until ")


def test_a_plan_names_the_zone_of_a_subnet() -> None:
    machine = {"provider": "aws", "subnet": "subnet-1", "zone": ZONES[0]}
    assert f"aws in {ZONES[0]}" in list(launch_lines({"machines": [machine]}))[1]


def test_the_page_of_a_pool_shows_the_image_and_age_of_its_catalog(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, a_pool(tiers=[a_tier()]))
    pool = fleet.get(POOL)
    catalog = CatalogStatus(refreshed_at=fleet.clock.time - 90, type_count=2, image="ami-7")
    status = pool.status.model_copy(update={"tiers": (TierStatus(name="spot", catalog=catalog),)})
    with fleet.store.read() as tx:
        page = detail(tx, StatusIndex().read(tx), replace(pool, status=status), None)
    (shown,) = (section for section in page.sections if section.title == "Catalogs")
    assert [cell.text for cell in shown.rows[0]] == ["spot", "2 instance types", "image ami-7", "refreshed 1m30s ago"]
