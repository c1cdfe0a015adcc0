"""Readiness, drains and previews follow a client's path: the edge's address, its holder's proxy, and the route."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.operations.diagnosis import describe_traffic
from rmctl.api.http.problems import Problem
from rmctl.api.http.write_rules.hooks import hooks_of
from rmctl.cli.client.waiting import READY
from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.incident_text import describe
from rmctl.controllers.providers.agent_commands import ConnectionDrain, StopJob
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.effect import Applied
from rmctl.resources.records.proxies import CONFIG
from rmctl.resources.status.health import health_of
from rmctl.resources.status.incidents import Harm, find_incidents, state_of
from rmctl.resources.wire import to_wire
from rmctl.store import queue, resources
from rmctl.store.auth import certificates, secrets
from rmctl.store.auth.certificates import name_for
from rmctl.store.db.transaction import Tx
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ref_of
from tests.support.failover_bundle import (
    ACME,
    BACKUP,
    DAY,
    EDGE,
    FRONT,
    HOST,
    PRIMARY,
    ROUTE,
    active,
    first_alert,
    label,
    node_of,
    run,
    switch,
)
from tests.support.traffic_fleet import IP, TrafficFleet

SITE = "job/shop/primary/web"
PROXY = "job/rmctl-edge/primary/a"
LISTEN = [{"listen": "7000/tcp"}]


def a_site(port: int) -> Document:
    requirements = {"requiredCapacity": 0.5, "requiredHostPorts": [f"{port}/tcp"]}
    return a_bundle(a_job_entry(node="c", requirements=requirements, routes=LISTEN))


def serve(fleet: TrafficFleet, nodes: str = "ab", **edge: Any) -> None:
    """Run an edge whose address is held by `a`, and a site on `c`."""
    for node in nodes:
        fleet.write(lambda tx, node=node: label(tx, node))
    fleet.apply(FRONT, {"ip": IP})
    fleet.apply(EDGE, {"nodes": "edge=yes", "address": "front", **edge})
    fleet.apply("bundle/shop", a_site(8101))
    fleet.advance(2)


def reasons(fleet: TrafficFleet) -> list[str]:
    return [fleet.condition(name)[0] for name in (FRONT, EDGE, ROUTE)]


def cause(fleet: TrafficFleet, name: str) -> str | None:
    found = fleet.get(name).status.conditions[0].cause
    return None if found is None else str(found.ref)


def holders(fleet: TrafficFleet) -> tuple[str, ...]:
    return fleet.get(FRONT).status.holders


def drain(fleet: TrafficFleet, node: str, **spec: Any) -> None:
    fleet.write(lambda tx: drains.request(tx, node, spec))


def traffic_after_losing(fleet: TrafficFleet, node: str) -> list[tuple[str, str, str]]:
    rows = fleet.lose(f"node/{node}")["traffic"]
    return [(row["name"], row["outcome"], row.get("reason") or row["target"]) for row in rows]


def no_keepalived(nodes: str) -> str:
    return f"keepalived is not running on {nodes}: run `systemctl start rmctl-address@{IP}.service` there"


def test_without_keepalived_the_edge_and_its_routes_are_unready_and_alert(fleet: TrafficFleet) -> None:
    serve(fleet)
    fleet.stop_keepalived("a")
    fleet.advance(1)
    assert (holders(fleet), reasons(fleet)) == (("b",), ["Held", "Serving", "Serving"])
    fleet.stop_keepalived("b")
    nowhere = f"has nowhere to go, because {no_keepalived('a, b')}"
    assert [fleet.condition(name) for name in (FRONT, EDGE, ROUTE)] == [
        ("NoBackend", nowhere),
        ("NoHolder", f"is unreachable: address/front {nowhere}"),
        ("Unreachable", "is unreachable, because no edge node holds address/front; see `rmctl why address/front`"),
    ]
    assert [cause(fleet, name) for name in (ROUTE, EDGE, FRONT)] == [EDGE, FRONT, None]
    assert [first_alert(fleet, name) for name in (EDGE, ROUTE)] == [("NoHolder", 1), ("Unreachable", 1)]
    fleet.start_keepalived("a")
    fleet.advance(1)
    assert (reasons(fleet), first_alert(fleet, ROUTE)) == (["Held", "Serving", "Serving"], ("", 0))


def test_a_port_that_the_holder_cannot_open_is_unreachable(fleet: TrafficFleet) -> None:
    serve(fleet)
    for node, port in (("a", 5432), ("b", 5433)):
        requirements = {"requiredCapacity": 0.5, "requiredHostPorts": [f"{port}/tcp"]}
        for routes in ([], [{"listen": f"{port}/tcp"}]):  # the job has taken the port before the edge needs it
            fleet.apply(f"bundle/on-{node}", a_bundle(a_job_entry(node=node, requirements=requirements, routes=routes)))
    fleet.advance(2)
    holder = "a, which holds address/front"
    assert [fleet.condition(f"route/{port}-tcp") for port in (5432, 5433)] == [
        (
            "Unreachable",
            f"is unreachable, because its proxy is not running on {holder}; a: has port 5432/tcp in use",
        ),
        ("Serving", "leads to 1 job through 1 edge node; b: has port 5433/tcp in use"),
    ]
    assert cause(fleet, "route/5432-tcp") == "node-service/rmctl-edge-5432-tcp"
    assert traffic_after_losing(fleet, "a")[2:] == [
        ("route/5433-tcp", "down", "no edge node is left"),
        ("route/7000-tcp", "back", "c"),
    ]


def test_a_holder_whose_agent_reconnects_keeps_the_routes_ready(fleet: TrafficFleet) -> None:
    serve(fleet)
    fleet.facts.disconnected("a")
    fleet.write(lambda tx: queue.enqueue(tx, ref_of(FRONT)))
    assert (holders(fleet), reasons(fleet)) == (("a",), ["Held", "Serving", "Serving"])


def test_no_certificate_is_ordered_without_a_holder(fleet: TrafficFleet) -> None:
    fleet.stop_keepalived("a")
    serve(fleet, "a", acme=ACME)
    run(fleet, {}, routes=[{"host": HOST}])
    assert (fleet.orders, fleet.get(f"route/{HOST}").status.issuance.message) == (
        [],
        "waiting until an edge node holds address/front",
    )
    fleet.start_keepalived("a")
    fleet.advance(1)
    assert len(fleet.orders) == 1


def test_a_drain_waits_until_another_node_reports_the_address(fleet: TrafficFleet) -> None:
    serve(fleet)
    cut = (
        "address/front leaves a: new connections wait while open requests get up to 5s to finish; longer ones,"
        " WebSockets, event streams and connections to port routes are then cut"
    )
    assert [fleet.preview_drain(node) for node in "ab"] == [{"jobs": [], "warnings": each} for each in ([cut], [])]
    drain(fleet, "a")
    assert fleet.get("drain/a").status.phase == "migrating"
    fleet.advance(0.5)
    assert (fleet.get("drain/a").status.phase, holders(fleet)) == ("done", ("b",))


@pytest.mark.parametrize("ending", ["closed", "timeout", "eviction"])
def test_a_drained_holder_keeps_the_address_while_it_closes_its_connections(fleet: TrafficFleet, ending: str) -> None:
    serve(fleet)
    fleet.closes_connections = False
    drain(fleet, "a")
    fleet.advance(4)
    assert (holders(fleet), set(fleet.closings)) == (("a",), {("a", 10)})
    assert fleet.condition(FRONT) == ("Moving", "is moving to b once a has finished its open requests")
    fleet.closes_connections = ending == "closed"
    if ending == "eviction":
        drain(fleet, "a", force=True, reason="fire", timeoutMs=0)
    fleet.advance(16 if ending == "timeout" else 3)
    assert (holders(fleet), fleet.get(FRONT).status.ranks) == (("b",), {"b": 100})


def test_an_evicted_holder_closes_its_connections_without_waiting_for_requests(fleet: TrafficFleet) -> None:
    serve(fleet)
    drain(fleet, "a", force=True, reason="fire", timeoutMs=0)
    fleet.advance(0.5)
    assert (holders(fleet), fleet.closings) == (("b",), [("a", 0)])


def test_an_edge_that_gives_up_its_address_closes_its_connections_first(fleet: TrafficFleet) -> None:
    serve(fleet)
    fleet.apply(EDGE, {"nodes": "edge=yes", "address": None})
    fleet.advance(1)
    assert (holders(fleet), fleet.closings) == ((), [("a", 10)])


@pytest.mark.parametrize("cause", ["restart", "update", "label"])
def test_a_stopping_proxy_drains_and_is_not_outranked_until_it_exits(fleet: TrafficFleet, cause: str) -> None:
    serve(fleet)
    agent, proxy, stops = fleet.agents["a"], fleet.get(PROXY).status.instance_id, []
    execute = agent.execute

    def keep_running(command: Any) -> Any:
        if not isinstance(command, StopJob) or command.instance != proxy:
            return execute(command)
        stops.append(command.drain)
        return Applied(proxy)

    agent.execute = keep_running
    if cause == "restart":
        fleet.apply(PROXY, {"restartedAt": rfc3339(int(fleet.clock.time))})
    elif cause == "update":
        fleet.apply(EDGE, {"nodes": "edge=yes", "address": "front", "httpPort": 81})
    else:
        node = fleet.get("node/a")
        fleet.write(lambda tx: resources.replace(tx, node, labels={**node.labels, "edge": "no"}))
    fleet.advance(4)
    assert stops == [ConnectionDrain(10, (80, 443), restarts=cause != "label")]
    assert (holders(fleet), fleet.closings) == (("a",), [])
    is_staying = fleet.condition(FRONT)[1] == "is waiting for the proxy on a to restart, and moves to b if that fails"
    assert is_staying == (cause != "label")
    fleet.becomes_ready = False
    agent.report(proxy, state="exited", signal=15, cause="stopped")
    fleet.advance(1)
    assert holders(fleet) == ("b",)


def test_a_drain_does_not_advise_removing_the_replica_that_has_taken_over(fleet: TrafficFleet) -> None:
    run(fleet)
    drain(fleet, "c")
    drain(fleet, "a", timeoutMs=3000)
    fleet.advance(5)
    message = fleet.condition("drain/a", "Stalled")[1]
    assert "was removed" not in message
    assert "It is the standby, and tv/backup/web keeps serving on b, so `--force` costs only the standby" in message


@pytest.mark.parametrize("fault", ["keepalived", "drain"])
def test_a_drain_and_the_previews_know_that_no_other_node_can_take_the_address(fleet: TrafficFleet, fault: str) -> None:
    serve(fleet)
    if fault == "drain":
        drain(fleet, "b")
        problem = "b is drained: run `rmctl uncordon b`"
    else:
        fleet.stop_keepalived("b")
        problem = no_keepalived("b")
    fleet.advance(1)
    reason = f"cannot move, because {problem}"
    (row,) = fleet.preview_drain("a")["jobs"]
    assert (row["fits"], row["obstacle"], row["reason"]) == (False, "HoldsAddress", f"address/front {reason}")
    assert traffic_after_losing(fleet, "a") == [
        (FRONT, "down", f"no edge node can take it: {problem}"),
        (ROUTE, "down", "no edge node can take address/front"),
    ]
    drain(fleet, "a", timeoutMs=3000)
    fleet.advance(5)
    assert fleet.get("drain/a").status.phase == "partial"
    assert f"remaining: address/front ({reason})" in fleet.condition("drain/a", "Stalled")[1]
    assert (holders(fleet), reasons(fleet)) == (("a",), ["Held", "Serving", "Serving"])


def test_a_forced_drain_warns_and_leaves_the_address_behind(fleet: TrafficFleet) -> None:
    serve(fleet)
    fleet.stop_keepalived("b")
    forced = {"force": True, "reason": "fire", "timeoutMs": 1000}
    warning = f"every route goes down with a: address/front cannot move, because {no_keepalived('b')}"
    assert fleet.preview_drain("a", **forced) == {"jobs": [], "warnings": [warning]}
    drain(fleet, "a", **forced)
    fleet.advance(5)
    assert fleet.get("drain/a").status.phase == "done"


def test_the_only_edge_node_is_drained_with_a_warning_and_keeps_the_address(fleet: TrafficFleet) -> None:
    serve(fleet, "a")
    warning = "every route goes down with a: no other edge node is in service"
    assert fleet.preview_drain("a") == {"jobs": [], "warnings": [warning]}
    drain(fleet, "a")
    fleet.exit("job/rmctl-edge/primary/a", 1)
    fleet.advance(7)
    assert (fleet.get("drain/a").status.phase, reasons(fleet)) == ("done", ["Held", "Serving", "Serving"])


def test_a_plan_right_after_a_change_still_knows_that_a_route_needs_the_edge(fleet: TrafficFleet) -> None:
    serve(fleet, "a", address=None)
    fleet.disconnect("a")  # it cannot confirm the new backend
    fleet.apply("bundle/shop", a_site(8102))
    assert fleet.get(ROUTE).status.edges == ()
    assert traffic_after_losing(fleet, "a") == [(ROUTE, "down", "no edge node is left")]


def serve_a_channel(fleet: TrafficFleet, edges: str) -> None:
    """The active replica runs on `a`, which also holds the address."""
    run(fleet, {}, routes=[{"host": HOST}])
    serve(fleet, edges)
    assert (node_of(fleet, PRIMARY), node_of(fleet, BACKUP), holders(fleet)) == ("a", "b", ("a",))


@pytest.mark.parametrize("edges", ["ab", "ac"])
def test_a_node_that_loses_its_replica_loses_the_address_too(fleet: TrafficFleet, edges: str) -> None:
    serve_a_channel(fleet, edges)
    fleet.unheard = {"a"}
    fleet.advance(2)
    status = fleet.get(FRONT).status
    assert (active(fleet)[2], status.listed, status.ranks) == ("Overdue", (edges[1],), {"a": 100, edges[1]: 101})
    assert (status.holders, fleet.condition(FRONT)[0]) == ((edges[1],), "Held")


def test_the_address_stays_while_no_node_is_heard(fleet: TrafficFleet) -> None:
    serve_a_channel(fleet, "ac")
    fleet.unheard = set("abc")
    fleet.advance(4)
    fleet.unheard = {"a"}
    fleet.advance(3)
    assert fleet.get(FRONT).status.listed == ("a", "c")


def test_a_dead_holder_does_not_contest_the_address(fleet: TrafficFleet) -> None:
    serve(fleet)
    fleet.unheard = {"a"}
    fleet.advance(3)
    assert (holders(fleet), [each.type for each in fleet.get(FRONT).status.conditions]) == (("b",), ["Ready"])


def test_a_switch_that_is_held_back_makes_the_bundle_and_its_route_unready(fleet: TrafficFleet) -> None:
    fleet.apply(EDGE, {"nodes": ""})
    run(fleet, {}, routes=LISTEN)
    switch(fleet, "backup")
    fleet.unheard = {node_of(fleet, BACKUP)}
    fleet.advance(2)
    until = rfc3339(int(fleet.clock.time + 15))
    held = (
        f"b, which runs tv/backup/web, is not being heard; after the last switch, the next is held back until {until}"
    )
    assert [fleet.condition(name) for name in ("bundle/tv", ROUTE)] == [
        ("SwitchHeld", f"is not serving: {held}"),
        ("NoBackend", f"has no usable job: {held}"),
    ]
    fleet.unheard = set()
    fleet.advance(1)
    assert [fleet.condition(name)[0] for name in ("bundle/tv", ROUTE)] == ["AllRunning", "Serving"]


def test_a_bundle_that_has_ended_switches_only_with_force(fleet: TrafficFleet) -> None:
    run(fleet, {"failover": {}, "endDateTime": rfc3339(int(fleet.clock.time + 5))})
    fleet.advance(5)
    with pytest.raises(Problem, match="the backup replica cannot serve: its jobs have ended or been stopped"):
        switch(fleet, "backup")
    switch(fleet, "backup", force=True)
    assert active(fleet) == ("backup", 2, "Requested")


def test_an_edge_names_its_lost_node(fleet: TrafficFleet) -> None:
    serve(fleet, "a")
    fleet.unheard = {"a"}
    fleet.advance(120, step=10)
    assert fleet.condition(EDGE) == ("NoNodes", "has no running proxy: a is lost")
    assert [cause(fleet, name) for name in (ROUTE, EDGE, FRONT)] == [EDGE, "node/a", "node/a"]


def serve_a_host(fleet: TrafficFleet, days: float, *, own: bool) -> None:
    """Serve a host with a certificate that has this many of its 90 days left."""
    fleet.advance(90 * DAY, step=90 * DAY)  # the clock starts in 1970
    serve(fleet, acme=ACME)
    route = {"host": HOST, "certificate": {"secret": "own"}} if own else {"host": HOST}
    name = name_for("own", "default", HOST) if own else name_for("acme", ACME["directory"], HOST)
    end = int(fleet.clock.time + days * DAY)
    dates = {"not_before": end - 90 * DAY, "not_after": end}

    def store(tx: Tx) -> None:
        for key in ("tls.crt", "tls.key"):
            secrets.put(tx, "default", "own", key, "1")
        certificates.put(tx, StoredCertificate(id=name, digest="d", issuer="CA", source="1-1" if own else "", **dates))

    fleet.write(store)
    run(fleet, {}, routes=[route])


def test_a_route_needs_a_backend_that_the_holder_can_connect_to(fleet: TrafficFleet) -> None:
    serve_a_host(fleet, 80, own=True)
    fleet.advance(5)
    states = []
    for node, hosts in (("b", (HOST,)), ("a", (HOST,)), ("a", ())):
        fleet.facts.hosts_without_backend(node, hosts)
        fleet.advance(0.5)
        states.append(fleet.condition(f"route/{HOST}"))
    place = f"tv/primary/web at {node_of(fleet, PRIMARY)}:8101"
    advice = "check that it listens on that address, that no firewall is in the way, and that it speaks plain HTTP"
    advice += " (gRPC needs `http2: true`)"
    serving = ("Serving", "leads to 1 job through 2 edge nodes")
    failing = ("NoBackend", f"has no usable job: the proxy on a gets no response from {place}; {advice}")
    assert states == [serving, failing, serving]


def test_a_proxy_has_time_to_notice_a_job_that_has_just_become_ready(fleet: TrafficFleet) -> None:
    serve_a_host(fleet, 80, own=True)
    fleet.advance(10)
    for job in (BACKUP, PRIMARY):
        fleet.set_ready(job, ready=False)
    fleet.facts.hosts_without_backend("a", (HOST,))
    fleet.advance(0.5)
    fleet.set_ready(PRIMARY, ready=True)
    fleet.advance(1)
    assert fleet.condition(f"route/{HOST}") == ("Reloading", "is waiting for the proxy on a to connect to its jobs")
    fleet.advance(5)
    assert fleet.condition(f"route/{HOST}")[0] == "NoBackend"


@pytest.mark.parametrize("outage", ["first start", "crash", "failed probe"])
def test_a_host_is_not_serving_until_each_proxy_has_forgotten_its_failed_checks(
    fleet: TrafficFleet, outage: str
) -> None:
    """HAProxy refuses requests from a failed check until its next check or reload, and its agent reports that late."""
    serve(fleet)
    job, route = "job/blog/primary/web", f"route/{HOST}"
    requirements = {"requiredCapacity": 0.5, "requiredHostPorts": ["8102/tcp"]}
    entry = a_job_entry(node="c", requirements=requirements, routes=[{"host": HOST, "tls": False}])
    fleet.becomes_ready = outage != "first start"
    fleet.apply("bundle/blog", a_bundle(entry))
    fleet.becomes_ready = False
    if outage == "crash":
        fleet.exit(job, 1)
    elif outage == "failed probe":
        fleet.set_ready(job, ready=False)
    fleet.advance(10)
    assert fleet.condition(route)[0] == "NoBackend"

    fleet.slow_to_reload.add("b")
    fleet.agents["c"].report(fleet.get(job).status.instance_id, state="ready", ready=True, ready_at=fleet.clock.time)
    fleet.advance(0.5)
    assert fleet.condition(route) == ("Reloading", "is waiting for the proxy on b to reload")
    fleet.slow_to_reload.clear()
    fleet.advance(1)
    assert fleet.condition(route)[0] == "Serving"


def test_readiness_alone_does_not_reload_the_proxy_of_a_port(fleet: TrafficFleet) -> None:
    serve(fleet)
    fleet.executed.clear()
    fleet.set_ready(SITE, ready=False)
    fleet.set_ready(SITE, ready=True)
    assert "WriteFiles" not in fleet.executed


def restart_site(fleet: TrafficFleet) -> None:
    fleet.exit(SITE, 1)
    fleet.advance(10)


def test_a_port_route_follows_the_address_that_its_job_was_started_with(fleet: TrafficFleet) -> None:
    serve(fleet)
    states = []
    for addresses in (("10.0.0.9", "10.0.0.9"), ("c", "c")):
        for address in addresses:
            fleet.restart_agent("c", address=address)
            fleet.advance(1)
            states.append(fleet.condition(ROUTE))
        restart_site(fleet)
        states.append(fleet.condition(ROUTE))
    serving = ("Serving", "leads to 1 job through 2 edge nodes")
    problem = "may not reach its jobs: shop/primary/web was started with address 10.0.0.9, but node c has address c"
    restart = "`rmctl restart job/shop/primary/web`"
    agent_first = ("NoBackend", f"{problem}; restart its agent with --address c, and then run {restart}")
    job_only = ("NoBackend", f"{problem}; run {restart}")
    assert states == [serving, serving, agent_first, job_only, job_only, serving]


def test_a_port_route_with_another_job_names_the_one_that_has_another_address(fleet: TrafficFleet) -> None:
    serve(fleet)
    requirements = {"requiredCapacity": 0.5, "requiredHostPorts": ["8101/tcp"]}
    fleet.restart_agent("a", address="10.0.0.9")
    fleet.apply("bundle/shop", a_bundle(a_job_entry(count=3, requirements=requirements, routes=LISTEN)))
    fleet.advance(15)
    reason, message = fleet.condition(ROUTE)
    assert reason == "Serving"
    assert message.startswith("leads to 3 jobs through 2 edge nodes; shop/primary/web")
    assert "was started with address 10.0.0.9, but node a has address a" in message


def test_a_port_route_reports_a_job_that_is_older_than_its_rejoined_nodes_address(fleet: TrafficFleet) -> None:
    serve(fleet)
    fleet.restart_agent("c", rejoin=True, address="10.0.0.9")
    fleet.advance(1)
    assert "was started with address c, but node c has address 10.0.0.9" in fleet.condition(ROUTE)[1]


def test_a_proxy_keeps_its_ports_until_it_can_be_restarted(fleet: TrafficFleet) -> None:
    serve(fleet, "c")
    proxy = fleet.get("job/rmctl-edge/primary/c").status.instance_id
    fleet.apply(EDGE, {"nodes": "edge=yes", "address": "front", "httpPort": 8101})
    fleet.advance(15)
    assert "    bind :80\n" in fleet.files[proxy][CONFIG]
    reason, message = fleet.condition(EDGE)
    assert (reason, "port 8101/tcp in use" in message) == ("NotReady", True)


@pytest.mark.parametrize(
    ("nodes", "name", "selector"), [("ab", EDGE, "edge=yse"), ("a", "node/a", "edge=yes"), ("ab", "node/a", None)]
)
def test_a_write_that_leaves_the_edge_without_nodes_gets_a_warning(
    fleet: TrafficFleet, nodes: str, name: str, selector: str | None
) -> None:
    def write(tx: Tx) -> list[str]:
        before = resources.get(tx, ref_of(name))
        resources.replace(tx, before, **{"document": {"nodes": selector}} if name == EDGE else {"labels": {}})
        return list(hooks_of(before.ref.kind).warnings(tx, before, resources.get(tx, before.ref)))

    serve(fleet, nodes)
    warning = f'no node matches the edge\'s selector "{selector}", so 1 route will no longer be served'
    assert fleet.store.write(write) == ([warning] if selector else [])


@pytest.mark.parametrize("own", [True, False])
def test_an_overdue_certificate_is_a_problem_although_the_route_serves(fleet: TrafficFleet, own: bool) -> None:
    serve_a_host(fleet, 2, own=own)
    route = fleet.get(f"route/{HOST}")
    health, document = health_of(route), to_wire(route)
    (incident,) = find_incidents([state_of(route, fleet.clock.time)])
    with fleet.store.read() as tx:
        findings = describe_traffic(tx)["trafficProblems"]
    expiry = f"its certificate expires at {rfc3339(route.status.certificate.not_after)}: put a new one in its secret"
    assert health.message.startswith(f"is serving, but {expiry if own else 'cannot renew its certificate: no such'}")
    assert (health.reason, incident.harm, findings) == ("NotRenewed", Harm.DEGRADED, [f"{route.ref} {health.message}"])
    assert describe(incident) == f"route/{HOST} needs a new certificate."
    assert (fleet.condition(f"route/{HOST}")[0], READY.reached(document)) == ("Serving", True)
    assert first_alert(fleet, f"route/{HOST}") == ("Expiring" if own else "Failed", 120)


def test_a_renewal_that_cannot_begin_is_overdue_after_an_hour(fleet: TrafficFleet) -> None:
    serve_a_host(fleet, 30.01, own=False)
    for node in "ab":
        fleet.stop_keepalived(node)
    fleet.advance(4000, step=2000)
    assert fleet.condition(f"route/{HOST}", "CertificateFailed") is None
    fleet.advance(500, step=500)
    assert fleet.condition(f"route/{HOST}", "CertificateFailed")[0] == "Expiring"
