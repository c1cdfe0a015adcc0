"""A bundle of containers with a private network, on an `ElasticFleet`."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.controllers.providers.agent_commands import Command, StopJob
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.effect import Applied, ApplyResult
from rmctl.store import resources
from tests.support.builders import a_job_entry
from tests.support.elastic_fleet import ElasticFleet, ref_of

SHOP = "bundle/shop"
DB, WEB, INIT = (f"job/shop/primary/{name}" for name in ("db", "web", "init"))


def service(name: str, *volumes: str, vcpu: float = 0.25, **fields: Any) -> Document:
    mounts = {f"/mnt/{index}": volume for index, volume in enumerate(volumes)}
    requirements = {"requiredCapacity": vcpu, "essential": False}
    return a_job_entry(name, **{"image": "app:1", **fields}, container={"volumes": mounts}, requirements=requirements)


def deploy(fleet: ElasticFleet, *entries: Document, **spec: Any) -> None:
    fleet.apply(SHOP, {"pool": "local", "network": "private", "volumes": [], "jobs": list(entries), **spec})


def running(fleet: ElasticFleet) -> dict[str, list[str]]:
    """The jobs that have a process, by node."""
    nodes = {
        name: sorted(
            instance.job.removeprefix("shop.").removeprefix("primary.")
            for instance in agent.instances.values()
            if instance.alive and instance.state != "prepared"
        )
        for name, agent in fleet.agents.items()
    }
    return {name: jobs for name, jobs in nodes.items() if jobs}


def set_active(fleet: ElasticFleet, *, active: bool) -> None:
    """Run `rmctl start shop` or `rmctl stop shop --now`."""
    fleet.clock.time += 1
    for job in fleet.list("job"):
        now = {} if active else {"restartedAt": rfc3339(fleet.clock.time)}
        fleet.apply(f"job/{job.name.replace('.', '/')}", {"active": active, **now})


def declare_lost(fleet: ElasticFleet, node: str) -> None:
    if node in fleet.agents:
        fleet.disconnect(node)
    fleet.advance(20, step=5)
    lost = {LOST_ANNOTATION: rfc3339(fleet.clock.time)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(f"node/{node}")), annotations=lost))
    fleet.advance(35, step=5)


def delay_stops(fleet: ElasticFleet, node: str, job: str, monkeypatch: pytest.MonkeyPatch) -> None:
    agent, instance = fleet.agents[node], fleet.get(job).status.instance_id
    execute = agent.execute

    def slowly(command: Command) -> ApplyResult:
        if isinstance(command, StopJob) and command.instance == instance:
            agent.report(instance, state="stopping")
            return Applied(instance)
        return execute(command)

    monkeypatch.setattr(agent, "execute", slowly)
