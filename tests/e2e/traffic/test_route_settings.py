"""What the controllers make of paths, wildcards, redirects and passwords, and of a port that the edge needs."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.fleet.traffic import secret_changed
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref, route_name
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.proxies import CONFIG
from rmctl.store import queue, resources
from rmctl.store.auth import certificates, secrets
from rmctl.store.auth.certificates import name_for
from rmctl.store.db.transaction import Tx
from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import ref_of
from tests.support.failover_bundle import ACME, DAY, EDGE, HOST, label
from tests.support.traffic_fleet import TrafficFleet

ROOT, API = f"route/{HOST}", f"route/{HOST}/api"
PLAIN = {"host": HOST, "tls": False}
PORT = "15433/tcp"
HINT = f"; the edge needs {PORT} on its nodes: give the job another host port"


def a_site(*routes: Document, port: str = "8101/tcp", **entry: Any) -> Document:
    requirements = {"requiredCapacity": 0.5, "requiredHostPorts": [port]}
    return a_bundle(a_job_entry(requirements=requirements, routes=list(routes), **entry))


def start_edge(fleet: TrafficFleet, nodes: str = "a", **edge: Any) -> None:
    for node in nodes:
        fleet.write(lambda tx, node=node: label(tx, node))
    fleet.apply(EDGE, {"nodes": "edge=yes", **edge})
    fleet.advance(1)


def run(fleet: TrafficFleet, name: str, site: Document) -> None:
    fleet.apply(f"bundle/{name}", site)
    fleet.advance(2)


def proxy_files(fleet: TrafficFleet, service: str = "rmctl-edge") -> dict[str, str]:
    return fleet.files[fleet.get(f"job/{service}/primary/a").status.instance_id]


def store_certificate(fleet: TrafficFleet, enqueued: str) -> None:
    """Do what a finished order does."""
    name, now = name_for("acme", ACME["directory"], HOST), int(fleet.clock.time)
    certificate = StoredCertificate(id=name, digest="d", issuer="CA", not_before=now, not_after=now + 90 * DAY)
    fleet.write(lambda tx: (certificates.put(tx, certificate), queue.enqueue(tx, ref_of(enqueued))))
    fleet.advance(1)


def set_password(fleet: TrafficFleet, user: str, password: str | None) -> None:
    def write(tx: Tx) -> None:
        if password is None:
            secrets.remove(tx, "default", "staff", user)
        else:
            secrets.put(tx, "default", "staff", user, password)
        secret_changed(tx, "default", "staff")

    fleet.secrets["default", "staff", user] = password
    fleet.write(write)
    fleet.advance(1)


def test_the_routes_of_a_host_share_one_order_and_its_certificate(fleet: TrafficFleet) -> None:
    start_edge(fleet, acme=ACME)
    run(fleet, "shop", a_site({"host": HOST}))
    run(fleet, "api", a_site({"host": HOST, "path": "/api"}, port="8102/tcp"))
    waiting = f"has no valid certificate: waiting for {ROOT}, which has the same host: no such host"
    assert (len(fleet.orders), fleet.condition(API)) == (1, ("NoCertificate", waiting))
    store_certificate(fleet, ROOT)
    assert [fleet.condition(name)[0] for name in (ROOT, API)] == ["Serving", "Serving"]


def test_the_next_route_of_a_host_takes_over_the_orders(fleet: TrafficFleet) -> None:
    start_edge(fleet, acme=ACME)
    run(fleet, "shop", a_site({"host": HOST}))
    run(fleet, "api", a_site({"host": HOST, "path": "/api"}, port="8102/tcp"))
    run(fleet, "shop", a_site())
    assert (len(fleet.orders), fleet.get(API).status.issuance.message) == (2, "no such host")


def test_plain_http_needs_no_certificate_and_a_redirect_no_job(fleet: TrafficFleet) -> None:
    start_edge(fleet, acme=ACME)
    run(fleet, "shop", a_site(PLAIN, {"host": "www.example.com", "tls": False, "redirect": HOST}))
    assert (fleet.orders, fleet.condition(ROOT)[0]) == ([], "Serving")
    fleet.set_ready("job/shop/primary/web", ready=False)
    fleet.advance(1)
    assert fleet.condition(ROOT)[0] == "NoBackend"
    assert fleet.condition("route/www.example.com") == ("Serving", f"redirects to {HOST} through 1 edge node")


def test_the_edge_follows_the_users_of_a_secret(fleet: TrafficFleet) -> None:
    def state() -> tuple[str, list[str]]:
        return fleet.condition(ROOT)[0], proxy_files(fleet).get("users/default.staff.list", "").split()

    start_edge(fleet, acme=ACME)
    set_password(fleet, "alice", "first")
    run(fleet, "wiki", a_site({"host": HOST, "basicAuth": {"secret": "staff"}}))
    store_certificate(fleet, ROOT)
    reason, (first,) = state()
    set_password(fleet, "alice", "second")
    _, (second,) = state()
    assert (reason, first != second) == ("Serving", True)
    set_password(fleet, "alice", None)
    assert state() == ("NoUsers", [])
    assert fleet.condition(ROOT)[1].endswith('secret "staff" not found: rmctl secret set staff USER')


@pytest.mark.parametrize(
    ("first", "second"),
    [({"host": "*.example.com"}, {"host": HOST}), ({"host": HOST}, {"host": "*.example.com"}), ({}, {"path": "/api"})],
)
def test_a_later_project_is_served_only_once_the_earlier_one_has_left(fleet: TrafficFleet, first, second) -> None:
    """Admission refuses this, except while one apply is moving a host to another project."""

    def state() -> tuple[str, bool]:
        with fleet.store.read() as tx:
            route = resources.get(tx, late)
        return route.status.conditions[0].reason, f"backend host_{late.name}\n" in proxy_files(fleet)[CONFIG]

    start_edge(fleet, allow={"default": ["*"], "other": ["*"]})
    run(fleet, "shop", a_site(PLAIN | first))
    late = Ref("route", route_name(second.get("host", HOST) + second.get("path", "")), "other")
    fleet.write(
        lambda tx: resources.create(tx, Ref("bundle", "late", "other"), a_site(PLAIN | second, port="8102/tcp"))
    )
    fleet.advance(2)
    assert state() == ("NotAllowed", False)
    run(fleet, "shop", a_site())
    assert state() == ("Serving", True)


def test_a_change_of_the_edge_reaches_every_proxy(fleet: TrafficFleet) -> None:
    start_edge(fleet)
    run(fleet, "db", a_site({"listen": PORT}))
    start_edge(fleet, ipv6=True, trustedProxies=["10.0.0.0/8"])
    assert proxy_files(fleet)["trusted-proxies.list"] == "10.0.0.0/8\n"
    assert "listen [::]:15433 reuseport;" in proxy_files(fleet, "rmctl-edge-15433-tcp")[CONFIG]


@pytest.mark.parametrize("port", [PORT, "15430-15440/tcp"])
def test_a_job_leaves_its_routes_port_to_the_edge(fleet: TrafficFleet, port: str) -> None:
    start_edge(fleet, "ab")
    fleet.apply("bundle/filler", a_bundle(a_job_entry(node="c", requirements={"requiredCapacity": 2})))
    site = a_site({"listen": PORT}, port=port)
    assert [preview.node for preview in fleet.plan(db=site)] == ["c"]
    run(fleet, "db", site)
    assert (fleet.get("job/db/primary/web").status.node, fleet.condition("route/15433-tcp")[0]) == ("c", "Serving")


def test_a_job_leaves_the_https_port_to_an_edge_from_the_same_apply(fleet: TrafficFleet) -> None:
    def apply(tx: Tx) -> None:
        resources.create(tx, ref_of("bundle/db"), a_site(port="443/tcp", node="a"))
        label(tx, "a")
        resources.create(tx, ref_of(EDGE), {"nodes": "edge=yes"})

    fleet.write(apply)
    fleet.advance(2)
    assert (fleet.get("job/db/primary/web").status.node, fleet.condition(EDGE)[0]) == (None, "Serving")


def test_a_job_that_fits_only_on_edge_nodes_is_told_to_use_another_port(fleet: TrafficFleet) -> None:
    start_edge(fleet, "abc")
    site = a_site({"listen": PORT}, port=PORT)
    (preview,) = fleet.plan(db=site)
    assert (preview.outcome, HINT in preview.message) == ("unschedulable", True)
    run(fleet, "db", site)
    assert HINT in fleet.condition("job/db/primary/web", "Unschedulable")[1]
    run(fleet, "db", a_site(port=PORT))
    assert fleet.get("job/db/primary/web").status.phase == "running"


def test_a_running_job_keeps_a_port_that_the_edge_comes_to_need_and_plan_warns(fleet: TrafficFleet) -> None:
    start_edge(fleet)
    run(fleet, "db", a_site(port=PORT, node="a"))
    instance, site = fleet.get("job/db/primary/web").status.instance_id, a_site({"listen": PORT}, port=PORT, node="a")
    (preview,) = fleet.plan(db=site)
    assert preview.warnings == (f"holds {PORT} on a, so the edge cannot listen there: give the job another host port",)
    run(fleet, "db", site)
    status = fleet.get("job/db/primary/web").status
    assert (status.instance_id, status.phase) == (instance, "running")
