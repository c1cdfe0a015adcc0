"""Personal jobs run only on owner nodes, as their owner, and other process jobs never do."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.resources import conditions
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Driver
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import elastic_fleet

PERSONAL = {"labels": {"rmctl/personal": "true"}, "annotations": {"rmctl/user": "ana"}}


@pytest.mark.parametrize("entry", [{}, {"tasks": 2}, {"gang": True, "count": 2}])
@pytest.mark.parametrize(
    ("metadata", "owner", "wrong", "right", "remedy"),
    [
        (PERSONAL, "ana", "process", "owner", "start its agent with --run-as-owner GROUP"),
        (PERSONAL | {"labels": {}}, None, "owner", "process", "its agent has --containers-only or --run-as-owner"),
    ],
)
def test_a_job_waits_for_its_kind_of_node(tmp_path, clouds, entry, metadata, owner, wrong, right, remedy):
    with elastic_fleet(tmp_path, clouds) as fleet:

        def run_agent_with(driver):
            fleet.agents["a"].inventory = replace(
                fleet.agents["a"].inventory, drivers=(Driver(driver), Driver("batch"))
            )
            fleet.restart_server()
            fleet.advance(6)

        def placed():
            return {bool(job.status.node or (job.status.tasks and job.status.tasks.nodes)) for job in fleet.list("job")}

        fleet.apply("pool/local", a_pool())
        fleet.join("a")
        run_agent_with(wrong)
        bundle = a_bundle(a_job_entry(**entry))
        fleet.write(lambda tx: resources.create(tx, Ref("bundle", "b", "user--ana"), bundle, **metadata))
        fleet.advance(1)
        jobs = fleet.list("job")
        assert ({job.spec.owner for job in jobs}, placed()) == ({owner}, {False})
        assert remedy in conditions.find(jobs[0].status.conditions, "Unschedulable").message
        run_agent_with(right)
        fleet.wait(lambda: placed() == {True}, 10)
