"""The reconciles, statements and file reads for one route do not grow with the number of routes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from rmctl.controllers.fleet import edge_responses, traffic
from rmctl.controllers.kinds.route import controller
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.responses import EdgeReport
from rmctl.store.auth import certificates
from rmctl.store.auth.certificates import KEY, PROJECT, name_for
from rmctl.store.resource_rows import RESOURCES
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.failover_bundle import ACME, DAY, EDGE, HOST, label
from tests.support.traffic_fleet import TrafficFleet


def run(fleet: TrafficFleet, name: str, port: int, hosts: list[str], *, tls: bool = False, seconds: float = 3) -> None:
    requirements = {"requiredCapacity": 0.5, "requiredHostPorts": [f"{port}/tcp"]}
    routes = [{"host": host, "tls": tls} for host in hosts]
    fleet.apply(f"bundle/{name}", a_bundle(a_job_entry(requirements=requirements, routes=routes, node="c")))
    fleet.advance(seconds)


def count(fleet: TrafficFleet, work: Callable[[], object]) -> Counter[str]:
    counts: Counter[str] = Counter()
    counted = {
        "route reconciles": (controller, "observe"),
        "table entries": (traffic, "table_entry"),
        "tallies": (edge_responses.EdgeResponses, "find_outage"),
        "rows": (RESOURCES, "load"),
    }

    def counting(name, function):
        return lambda *arguments: counts.update([name]) or function(*arguments)

    driver = fleet.store.writer._connection.driver
    with pytest.MonkeyPatch.context() as patch:
        for name, (owner, attribute) in counted.items():
            patch.setattr(owner, attribute, counting(name, getattr(owner, attribute)))
        driver.set_trace_callback(lambda _: counts.update(["statements"]))
        work()
        driver.set_trace_callback(None)
    return counts


def test_one_route_does_not_pay_for_the_others(fleet: TrafficFleet) -> None:
    fleet.write(lambda tx: label(tx, "a"))
    fleet.apply(EDGE, {"nodes": "edge=yes"})
    steps = {
        "add": lambda: run(fleet, "shop", 8101, [HOST]),
        "update": lambda: run(fleet, "shop", 8102, [HOST]),
        "report": lambda: fleet.facts.responses("a", EdgeReport({}, True)),
        "remove": lambda: fleet.delete("bundle/shop"),
    }

    def costs(others: int) -> dict[str, Counter[str]]:
        run(fleet, "others", 8000, [f"h{number}.example.com" for number in range(others)])
        steps["report"]()
        return {name: count(fleet, step) for name, step in steps.items()}

    few, many = costs(2), costs(42)
    growth = {(step, name): extra for step in steps for name, extra in (many[step] - few[step]).items()}
    assert {key: extra for key, extra in growth.items() if extra >= 40} == {}


def test_many_new_routes_share_a_reload_but_an_established_one_does_not_wait(fleet: TrafficFleet) -> None:
    fleet.write(lambda tx: label(tx, "a"))
    fleet.apply(EDGE, {"nodes": "edge=yes"})
    run(fleet, "others", 8000, [f"h{number}.example.com" for number in range(30)])
    fleet.executed.clear()
    for number in range(5):
        run(fleet, f"new-{number}", 8100 + number, [f"new{number}.example.com"], seconds=0)
    fleet.advance(1)
    assert (fleet.executed.count("WriteFiles"), fleet.condition("route/new4.example.com")[0]) == (1, "Serving")
    fleet.advance(60, step=10)
    fleet.exit("job/new-0/primary/web", 1)
    assert fleet.executed.count("WriteFiles") == 2


def begin_setting_up_routes(fleet: TrafficFleet) -> None:
    """Serve 30 established routes and a new one. The table that was just sent also has one whose job is starting."""
    fleet.write(lambda tx: label(tx, "a"))
    fleet.apply(EDGE, {"nodes": "edge=yes"})
    run(fleet, "others", 8000, [f"h{number}.example.com" for number in range(30)])
    fleet.advance(60, step=10)
    run(fleet, "shop", 8001, [HOST], seconds=0)
    fleet.becomes_ready = False
    run(fleet, "slow", 8002, ["slow.example.com"], seconds=1)
    fleet.becomes_ready = True
    fleet.executed.clear()


def test_new_routes_wait_for_one_that_is_starting_but_for_five_seconds_at_most(fleet: TrafficFleet) -> None:
    begin_setting_up_routes(fleet)
    for number in range(4):
        run(fleet, f"new-{number}", 8100 + number, [f"new{number}.example.com"], seconds=1)
    assert fleet.condition("route/new0.example.com")[0] == "Reloading"
    fleet.advance(1)
    assert fleet.executed.count("WriteFiles") == 1
    assert fleet.condition("route/new3.example.com")[0] == "Serving"


URGENT_CHANGES = {
    "crash": lambda fleet: fleet.exit("job/shop/primary/web", 1),
    "failed probe": lambda fleet: fleet.set_ready("job/shop/primary/web", ready=False),
    "setting": lambda fleet: run(fleet, "shop", 8001, [HOST], tls=True, seconds=0),
    "removal": lambda fleet: fleet.delete("bundle/shop"),
    "established route": lambda fleet: fleet.set_ready("job/others/primary/web", ready=False),
    "edge": lambda fleet: fleet.apply(EDGE, {"nodes": "edge=yes", "requestLog": False}),
}


@pytest.mark.parametrize("change", URGENT_CHANGES)
def test_other_changes_do_not_wait_for_a_route_that_is_starting(fleet: TrafficFleet, change: str) -> None:
    begin_setting_up_routes(fleet)
    fleet.becomes_ready = False
    URGENT_CHANGES[change](fleet)
    fleet.advance(1)
    assert "WriteFiles" in fleet.executed


def test_a_certificate_is_read_again_only_when_its_digest_changes(fleet: TrafficFleet) -> None:
    name, now = name_for("acme", ACME["directory"], HOST), int(fleet.clock.time)
    fleet.write(lambda tx: label(tx, "a"))
    fleet.apply(EDGE, {"nodes": "edge=yes", "acme": ACME})
    sent = []
    for port, digest in ((8101, "old"), (8102, "old"), (8103, "new")):
        fleet.secrets[PROJECT, name, KEY] = f"read for {port}"
        stored = StoredCertificate(id=name, digest=digest, issuer="CA", not_before=now, not_after=now + 90 * DAY)
        fleet.write(lambda tx, stored=stored: certificates.put(tx, stored))
        run(fleet, "shop", port, [HOST], tls=True)
        sent.append(fleet.files[fleet.get("job/rmctl-edge/primary/a").status.instance_id][f"certificates/{name}.pem"])
    assert sent == ["read for 8101", "read for 8101", "read for 8103"]
