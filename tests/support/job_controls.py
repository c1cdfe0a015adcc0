"""Sends control requests to a job on an `ElasticFleet`, and reads what its agent received."""

from __future__ import annotations

from rmctl.api.http.operations import job_control
from rmctl.resources.kinds.job_fields.control import Control
from rmctl.resources.records.effect import Applied
from rmctl.resources.validation import parse
from tests.support.elastic_fleet import ref_of

JOB, RANK_1 = "job/a/primary/run", "job/a/primary/run-2"


def control(fleet, action, job=JOB, **fields):
    request, outcomes = parse(Control, {"action": action, **fields}), []
    fleet.write(lambda tx: outcomes.append(job_control.control_job(tx, ref_of(job), request, "ana")["outcome"]))
    return outcomes[-1]


def starts(fleet):
    return [(start.job, start.attempt) for agent in fleet.agents.values() for start in agent.starts]


def state(fleet, job=JOB):
    return fleet.get(job).status.phase, fleet.condition(job)[0]


def intercept(fleet, kind, response=None):
    """Collect the commands of one kind that n1 receives, and respond to them without executing them."""
    agent, received = fleet.agents["n1"], []
    execute = agent.execute

    def respond(command):
        if not isinstance(command, kind):
            return execute(command)
        received.append(command)
        return response or Applied(command.instance)

    agent.execute = respond
    return received
