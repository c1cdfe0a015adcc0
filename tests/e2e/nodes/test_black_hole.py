"""One node in ten fails every job, so it is marked unhealthy and the other nodes run all the jobs."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import anyio
import pytest

from tests.support.builders import a_bundle, a_job_entry
from tests.support.fake_agents import prepare_directory
from tests.support.fake_workers import REJECTION_CODE, Behavior, Workers
from tests.support.fleet import Fleet, a_fleet

NODES, BUNDLES, JOBS = 10, 10, 10
VCPU_PER_JOB = 0.33
"""Nodes have 4 vCPUs, so a hundred such jobs leave no healthy node with 3 vCPUs free."""


def manifest(name: str, jobs: int, vcpu: float) -> dict[str, Any]:
    entries = [a_job_entry(f"j{number}", requirements={"requiredCapacity": vcpu}) for number in range(jobs)]
    spec = a_bundle(*entries, pool="default")
    return {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec}


def listed(fleet: Fleet, plural: str) -> dict[str, Any]:
    return {
        item["metadata"]["name"]: item for item in json.loads(fleet.rmctl("get", plural, "-o", "json").out)["items"]
    }


def condition(document: dict[str, Any], type_: str) -> dict[str, Any]:
    return next((c for c in document["status"]["conditions"] if c["type"] == type_), {})


def run_bundles(fleet: Fleet) -> None:
    items = [manifest(f"b{number}", JOBS, VCPU_PER_JOB) for number in range(BUNDLES)]
    result = fleet.rmctl("apply", "-f", "-", stdin=json.dumps({"kind": "List", "items": items}))
    assert result.code == 0, result.err
    for number in range(BUNDLES):
        result = fleet.rmctl("wait", f"bundle/b{number}", "--for=Ready", "--timeout=300s")
        assert result.code == 0, result.err


@pytest.mark.req("S14")
@pytest.mark.parametrize("manner", ["refuses", "ends"])
@pytest.mark.anyio
async def test_all_jobs_run_despite_a_black_hole_node(manner: Behavior) -> None:
    """The bad node sorts first and stays the emptiest, so the placer would otherwise prefer it."""
    names = [f"node-{number}" for number in range(NODES)]
    bad = names[0]
    with a_fleet() as fleet:
        prepare_directory(fleet.directory, names)
        await asyncio.to_thread(fleet.server)
        manners: dict[str, Behavior] = {name: manner if name == bad else "obeys" for name in names}
        workers = Workers(f"unix:{fleet.directory}/agents.sock", manners)
        with anyio.fail_after(600):
            async with workers.running():
                await asyncio.to_thread(run_bundles, fleet)
                result = await asyncio.to_thread(
                    fleet.rmctl, "wait", f"node/{bad}", "--for=condition=Unhealthy", "--timeout=300s"
                )
                assert result.code == 0, result.err
                more = json.dumps(manifest("more", 1, 3))
                assert (await asyncio.to_thread(fleet.rmctl, "apply", "-f", "-", stdin=more)).code == 0
                await asyncio.to_thread(fleet.await_creation, "job/more/primary/j0")
                result = await asyncio.to_thread(
                    fleet.rmctl, "wait", "job/more/primary/j0", "--for=condition=Unschedulable", "--timeout=300s"
                )
                assert result.code == 0, result.err
                jobs = await asyncio.to_thread(listed, fleet, "jobs")
                nodes = await asyncio.to_thread(listed, fleet, "nodes")
                bundles = await asyncio.to_thread(listed, fleet, "bundles")
    unhealthy = condition(nodes[bad], "Unhealthy")
    if manner == "refuses":
        assert (unhealthy["reason"], len(nodes[bad]["status"]["rejections"])) == ("Rejections", 3)
        assert REJECTION_CODE in unhealthy["message"]
    else:
        assert unhealthy["reason"] == "BlackHole"
    running = [job["status"].get("node") for name, job in jobs.items() if not name.startswith("more")]
    assert (len(running), bad in running, None in running) == (BUNDLES * JOBS, False, False)
    assert all(bundle["status"]["state"] == "live" for bundle in bundles.values())
    assert "1 node is unhealthy" in condition(jobs["more.primary.j0"], "Unschedulable")["message"]
    assert workers.workers[bad].starts >= 3
