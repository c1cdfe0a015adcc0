"""B14: the time from the loss of a node until its hundred jobs run on other nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from statistics import median
from typing import Any

from benchmarks.figures import Figure
from benchmarks.served import document
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import instant
from tests.support.builders import a_bundle, a_job_entry
from tests.support.fake_agents import prepare_folder
from tests.support.fake_workers import Workers
from tests.support.fleet import Fleet, a_fleet

NODES, BUNDLES, JOBS = 10, 10, 10
VCPU, SHARE = 11.0, 0.1
"""All jobs fit on one node, and the placer fills the fullest node first."""
ROUNDS = 3
GOAL_SECONDS = 1.0
DISCONNECT = {"silentSeconds": 3, "lostSeconds": 5}


def measure() -> Iterator[Figure]:
    took = [asyncio.run(_round()) for _ in range(ROUNDS)]
    half, worst = median(took), max(took)
    text = f"p50 {half:.2f} s of {ROUNDS}, worst {worst:.2f} s; {BUNDLES * JOBS} jobs, {NODES} nodes"
    yield Figure("B14 lost → elsewhere", text, f"≤ {GOAL_SECONDS:g} s", half <= GOAL_SECONDS)


async def _round() -> float:
    """The seconds from the time when the node counts as lost until all its jobs run again."""
    names = [f"node-{number}" for number in range(NODES)]
    with a_fleet() as fleet:
        prepare_folder(fleet.folder, names)
        await asyncio.to_thread(fleet.server)
        workers = Workers(f"unix:{fleet.folder}/agents.sock", dict.fromkeys(names, "obeys"), vcpu=VCPU)
        async with workers.running():
            await asyncio.to_thread(_apply, fleet)
            before = await asyncio.to_thread(_jobs, fleet)
            lost = max(names, key=lambda name: sum(status["node"] == name for status in before))
            await workers.cut(lost)
            ran = await asyncio.to_thread(
                fleet.rmctl, "wait", f"node/{lost}", "--for=jsonpath={.status.phase}=lost", "--timeout=120s"
            )
            assert ran.code == 0, ran.err
            await asyncio.to_thread(_ready, fleet)
            now = await asyncio.to_thread(_jobs, fleet)
            (node,) = [found for found in _listed(fleet, "nodes") if found["metadata"]["name"] == lost]
    moved = sum(status["node"] == lost for status in before)
    assert moved == BUNDLES * JOBS, f"{moved} jobs were there"
    assert lost not in {status["node"] for status in now}
    return max(instant(status["startedAt"]) for status in now) - float(instant(node["status"]["lostAt"]))


def _apply(fleet: Fleet) -> None:
    tiers = [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}]
    items: list[Document] = [document("pool", "default", {"tiers": tiers, "disconnect": DISCONNECT})]
    entries = [a_job_entry(f"j{number}", requirements={"requiredCapacity": SHARE}) for number in range(JOBS)]
    items += [document("bundle", f"b{number}", a_bundle(*entries, pool="default")) for number in range(BUNDLES)]
    ran = fleet.rmctl("apply", "-f", "-", stdin=json.dumps({"kind": "List", "items": items}))
    assert ran.code == 0, ran.err
    _ready(fleet)


def _ready(fleet: Fleet) -> None:
    """Wait until all bundles are ready. Jobs on a silent node are not ready, so this waits for the new instances."""
    for number in range(BUNDLES):
        ran = fleet.rmctl("wait", f"bundle/b{number}", "--for=Ready", "--timeout=120s")
        assert ran.code == 0, ran.err


def _jobs(fleet: Fleet) -> list[dict[str, Any]]:
    return [job["status"] for job in _listed(fleet, "jobs")]


def _listed(fleet: Fleet, plural: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(fleet.rmctl("get", plural, "-o", "json").out)["items"]
    return found
