"""A shop on a `TrafficFleet`, and the operations that disrupt its jobs."""

from __future__ import annotations

from dataclasses import replace

from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.providers.agent_commands import CheckProgram
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.records.effect import NO_PROGRAM, Applied, Deferred
from rmctl.resources.version import VERSION
from tests.support.builders import a_job_entry
from tests.support.elastic_fleet import ref_of
from tests.support.shop_bundle import service
from tests.support.traffic_fleet import TRAFFIC_DRIVERS

SHOP, DB, WEB, PG = "bundle/shop", "job/shop/primary/db", "job/shop/primary/web", "volume/shop/primary/pg_data"
FAILOVER = {"resiliencePolicy": {"sameNode": "forbid"}, "failover": {"enabled": True}}
NO_SECRET = {"secretEnv": {"KEY": {"secret": "absent", "key": "k"}}}


def apply(fleet, *jobs, name="shop", **spec):
    fleet.apply(f"bundle/{name}", {"pool": "local", "jobs": list(jobs), **spec})
    fleet.advance(1)


def process(name, *ports, vcpu=0.1, **fields):
    return a_job_entry(name, requirements={"requiredCapacity": vcpu, "requiredHostPorts": list(ports)}, **fields)


def shop(fleet, *others, db=None, **spec):
    apply(fleet, service("db", "pg_data", **(db or {})), *others, volumes=["pg_data"], persistentVolumes=True, **spec)


def operate(fleet, action, **options):
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of(PG), action, **options))
    fleet.advance(6, step=2)


def drain(fleet, job, **spec):
    node = fleet.get(job).status.node
    fleet.write(lambda tx: drains.request(tx, node, spec))


def check_programs(fleet):
    """Have the agents report their version, so that updates look for the program first. None has `missing`."""
    for agent in fleet.agents.values():
        drivers = (Driver("process", VERSION), *TRAFFIC_DRIVERS[1:])
        agent.inventory, execute = replace(agent.inventory, drivers=drivers), agent.execute

        def checking(command, execute=execute):
            if not isinstance(command, CheckProgram):
                return execute(command)
            if command.start.spec.command == ("missing",):
                return Deferred("missing: No such file or directory", 1.0, code=NO_PROGRAM)
            return Applied("")

        agent.execute = checking
        fleet._connect(agent)
    fleet.advance(1)
