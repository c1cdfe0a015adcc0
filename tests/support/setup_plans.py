"""Plans of `rmctl setup`, made from facts instead of hosts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from rmctl.cli.own_wheel import OwnWheel
from rmctl.cli.setup.host.facts import Agent, Disk, HostFacts, Python, Server
from rmctl.cli.setup.host.server_api import FleetFacts, FleetNode
from rmctl.cli.setup.plan import SetupPlan, SetupRequest, StoredFacts, make_plan
from rmctl.store.capacity.offline_facts import Database

GIB = 1 << 30
OLD = "/opt/rmctl"
PYTHON = Python("/usr/bin/python3.11", 11, "x86_64", 36, has_ensurepip=True)
WHEEL = OwnWheel("0.5.0", "digest", "acme==5 \\\n  --hash=x\ncolorama==1 ; sys_platform == 'win32'\n", b"")
SERVER = Server(running=OLD, database_bytes=1 << 20)
AGENT = Agent(running=OLD, address="10.0.0.2", authority="ours", has_credential=True, is_adopted=True)
NODE = FleetNode(machine_id="b", version="0.4.0", job_count=1)
FLEET = FleetFacts(
    version="0.4.0", authority="ours", api_listeners=(), agent_listeners=("tls://10.0.0.1:7444",), nodes={"b": NODE}
)


def empty(host: str, **changes: Any) -> HostFacts:
    number = "abc".index(host) + 1
    facts = HostFacts(
        name=host,
        machine_id=host,
        systemd_version=252,
        python=PYTHON,
        addresses=("127.0.0.1", f"203.0.113.{number}", f"10.0.0.{number}"),
        disks=dict.fromkeys(("/opt/rmctl-releases", "/var/tmp", "/var/lib/rmctl"), Disk(1, 5 * GIB)),
        distribution_ids=("apt", "debian", "debian12"),
        versions={},
    )
    return replace(facts, **changes)


def installing(*hosts: HostFacts, **request: Any) -> SetupPlan:
    return make_plan(SetupRequest(WHEEL, **request), dict(zip("abc", hosts, strict=False)), None)


def upgrading(
    a: Any = (), b: Any = (), fleet: FleetFacts | None = FLEET, database: Database | None = None, **request: Any
) -> SetupPlan:
    """The server a and the node b were installed by hand, and c is empty."""
    manual = {"linked": OLD, "versions": {OLD: "0.4.0"}}
    server, node = empty("a", **manual, server=SERVER), empty("b", **manual, agent=AGENT)
    hosts = {"a": replace(server, **dict(a)), "b": replace(node, **dict(b)), "c": empty("c")}
    return make_plan(SetupRequest(WHEEL, **request), hosts, fleet, StoredFacts(database))
