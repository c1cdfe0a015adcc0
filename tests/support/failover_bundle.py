"""A bundle with a backup replica behind an edge, on a `TrafficFleet`."""

from __future__ import annotations

from typing import Any

from rmctl.api.http.operations.switching import request_switch
from rmctl.resources.kinds.failover import SwitchRequest
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.support.alert_stage import AlertStage
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ref_of
from tests.support.indexed import problems_of
from tests.support.traffic_fleet import TrafficFleet

PRIMARY, BACKUP = "job/tv/primary/web", "job/tv/backup/web"
PORT = {"requiredCapacity": 0.5, "requiredHostPorts": ["8101/tcp"]}
HOST = "app.example.com"
ACME = {"agreeToTerms": True, "directory": "https://ca.invalid/"}
EDGE, FRONT, ROUTE = "edge/edge", "address/front", "route/7000-tcp"
DAY = 86400


def run(fleet: TrafficFleet, bundle: Any = None, **entry: Any) -> None:
    fields = {"resiliencePolicy": {"sameNode": "forbid"}, **({"failover": {}} if bundle is None else bundle)}
    fleet.apply("bundle/tv", a_bundle(a_job_entry(requirements=PORT, **entry), **fields))
    fleet.advance(3)


def active(fleet: TrafficFleet) -> tuple[str, int, str]:
    state = fleet.get("bundle/tv").status.active
    return state.role, state.term, state.reason


def node_of(fleet: TrafficFleet, job: str) -> str:
    return fleet.get(job).status.node


def switch(fleet: TrafficFleet, role: Any, *, force: bool = False) -> None:
    fleet.write(lambda tx: request_switch(tx, ref_of("bundle/tv"), SwitchRequest(role=role, force=force)))


def first_alert(fleet: TrafficFleet, name: str) -> tuple[str, int]:
    item, step = first_alert_item(fleet, name)
    return item.get("reason", ""), step


def first_alert_item(fleet: TrafficFleet, name: str) -> tuple[dict[str, Any], int]:
    """Return what a default alert reports about the resource as it is now, and after how many half minutes."""
    watch = AlertStage()
    watch.now = fleet.clock.time - 600
    watch.run()  # its test message
    watch.problems = list(problems_of(fleet.get(name)))
    for step in range(1, 150):
        watch.now = fleet.clock.time + step * 30
        for item in (item for effect in watch.run() for item in effect.request["items"]):
            return item, step
    return {}, 0


def label(tx: Tx, name: str) -> None:
    node = resources.get(tx, Ref("node", name))
    resources.replace(tx, node, labels={**node.labels, "edge": "yes"})
