"""Helpers for tests that disrupt jobs on a `TrafficFleet`, and judge by what its agents did."""

from __future__ import annotations

import pytest

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.store import effects, resources
from rmctl.store.pauses import PAUSED
from tests.support.elastic_fleet import ref_of

BACKUP = {"to": "/backups", "secret": "backups", "stop": True}
HOURLY = {**BACKUP, "schedule": {"cron": "0 * * * *"}}


def protect(fleet, name, seconds=86_400):
    """Protect a job or a bundle, or clear its protection if `seconds` is None."""
    annotations = {} if seconds is None else {PROTECTED_UNTIL: rfc3339(int(fleet.clock.time) + seconds)}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(name)), annotations=annotations))


def pause(fleet, name, *, paused=True):
    annotations = {PAUSED: "a look"} if paused else {}
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(name)), annotations=annotations))
    fleet.advance(10)


def silence(fleet, node):
    """Stop the node's heartbeats until it is silent, but not lost."""
    fleet.unheard.add(node)
    fleet.advance(20, step=5)
    assert fleet.get(f"node/{node}").status.phase == "silent"


def alive(fleet):
    """Return the IDs of the instances that the agents are running, by the job's name."""
    instances = (instance for agent in fleet.agents.values() for instance in agent.instances.values())
    return {instance.job: instance.id for instance in instances if instance.alive and instance.state != "prepared"}


def has_stop(fleet, job):
    """Return True if the instance that `job` had when it was read is stopped, or a stop is on its way."""
    instance = job.status.instance_id
    with fleet.store.read() as tx:
        records = effects.list_of(tx, job.uid)
    is_sent = any(record.kind == "StopJob" and record.request["instance"] == instance for record in records)
    return is_sent or not fleet.agents[job.status.node].instances[instance].alive


def waits_for(fleet, name):
    deferred = fleet.get(name).status.deferred
    return None if deferred is None else deferred.reason


def active_role(fleet, bundle):
    active = fleet.get(bundle).status.active
    return active.role, active.reason


def skip_to_the_hour(fleet):
    fleet.advance(3600 - fleet.clock.time % 3600, step=3600)


def variants(names, first, *others):
    """Parametrize a test. CI runs only the first case, and the night the others."""
    cases = [pytest.param(*(case if isinstance(names, tuple) else (case,)), marks=pytest.mark.night) for case in others]
    return pytest.mark.parametrize(names, [first, *cases])
