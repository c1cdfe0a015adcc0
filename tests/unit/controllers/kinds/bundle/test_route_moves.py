"""A route that moves to another port or bundle keeps serving until the edge has connected to its new target."""

from __future__ import annotations

import pytest

from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.proxies import CONFIG
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.edge_traffic import EdgeTraffic, Response, list_checks
from tests.support.http_serving import a_document
from tests.support.traffic_fleet import traffic_fleet

HOST = {"host": "shop.example", "tls": False}
ROUTE = "route/shop.example"


class Edge:
    """Applies bundles together, and answers the edge's checks for the ports in `listening`."""

    def __init__(self, fleet):
        self.fleet, self.listening = fleet, {8101}
        self.traffic, self.respond = EdgeTraffic(), None
        """If set, takes a job's wire name and returns its response to each of four requests per second."""

    def apply(self, **entries):
        submissions = [read(a_document(name=name, spec=a_bundle(entry))) for name, entry in entries.items()]
        self.fleet.store.write(lambda tx: batch.apply(tx, submissions, WriteOptions("rmctl")))

    def run(self, seconds):
        """Return the ports that the route has led to, in order. None stands for an outage."""
        fleet, seen = self.fleet, []
        for _ in range(seconds):
            fleet.advance(1)
            config = fleet.files[fleet.get("job/rmctl-edge/primary/a").status.instance_id][CONFIG]
            fleet.facts.backend_checks("a", {id_: port in self.listening for id_, port in list_checks(config).items()})
            if self.respond is not None:
                self.traffic.send_each(config, [lambda job, _endpoint: self.respond(job)] * 4, fleet.clock.time)
                fleet.facts.responses("a", self.traffic.report(fleet.clock.time))
            spec = next((route.spec for route in fleet.list("route") if str(route.ref) == ROUTE), None)
            ports = sorted(place.port for place in spec.backends) if spec and spec.is_ready else None
            seen += [ports] if seen[-1:] != [ports] else []
        return seen


@pytest.fixture
def edge(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(1)
        fleet.apply("edge/edge", {"nodes": ""})
        fleet.advance(2)
        yield Edge(fleet)


def web(*routes, ports=(8101, 8102), **fields):
    requirements = {"requiredCapacity": 0.25, "requiredHostPorts": [f"{port}/tcp" for port in ports]}
    return a_job_entry(routes=list(routes), requirements=requirements, **fields)


def test_a_port_is_not_changed_on_trust_before_a_new_edge_has_reported_any_check(edge):
    edge.apply(shop=web(HOST))
    edge.fleet.advance(5)
    assert edge.fleet.condition(ROUTE)[0] == "Serving"
    edge.apply(shop=web(HOST | {"port": 8102}))
    edge.fleet.advance(2)
    assert edge.fleet.condition("bundle/shop")[0] == "RollingOut"
    assert edge.run(5) == [[8101]]
    edge.listening.add(8102)
    assert edge.run(5)[-1] == [8102]


@pytest.mark.parametrize("first", [{}, {"port": 8101}])
def test_a_dead_port_stalls_the_bundle_and_gets_no_requests_until_it_listens(edge, first):
    edge.apply(shop=web(HOST | first))
    edge.run(5)
    edge.apply(shop=web(HOST | {"port": 8102}))
    assert edge.run(55) == [[8101]]
    assert edge.fleet.condition("bundle/shop")[0] == "RollingOut"
    assert edge.run(10) == [[8101]]
    assert edge.fleet.condition("bundle/shop", "Stalled")[1].startswith(
        "shop.example keeps its old port: shop/primary/web is running, but the edge cannot connect to it at "
    )
    edge.listening.add(8102)
    assert edge.run(5) == [[8102]]
    route = edge.fleet.get(ROUTE).spec
    assert (route.port, route.port_trials, edge.fleet.condition("bundle/shop")[0]) == (8102, {}, "AllRunning")


def test_the_old_port_outlasts_a_crash_and_returning_to_it_interrupts_nothing(edge):
    edge.apply(shop=web(HOST))
    edge.run(5)
    edge.apply(shop=web(HOST | {"port": 8102}))
    edge.run(5)
    edge.fleet.exit("job/shop/primary/web", 1)
    assert edge.run(20)[-1] == [8101]
    edge.apply(shop=web(HOST))
    assert edge.run(5) == [[8101]]
    assert edge.fleet.condition("bundle/shop")[0] == "AllRunning"


def test_a_route_keeps_its_former_bundles_job_until_the_edge_has_reached_the_new_one(edge):
    edge.apply(old=web(HOST))
    edge.run(5)
    uid = edge.fleet.get(ROUTE).uid
    edge.apply(old=web(), new=web(HOST, ports=[8201]))
    assert edge.run(70) == [[8101]]
    assert "shop.example still leads to bundle/old" in edge.fleet.condition("bundle/new", "Stalled")[1]
    edge.listening.add(8201)
    assert edge.run(5) == [[8201]]
    route = edge.fleet.get(ROUTE)
    assert (route.uid, route.owner) == (uid, edge.fleet.get("bundle/new").uid)
    assert edge.fleet.condition("bundle/new")[0] == "AllRunning"
    edge.apply(old=web(HOST), new=web(ports=[8201]))
    assert edge.run(5) == [[8101]]


def test_a_former_bundles_job_leaves_the_route_when_it_is_deleted(edge):
    edge.apply(old=web(HOST))
    edge.run(5)
    edge.apply(old=web(), new=web(HOST, ports=[8201], after={"missing/step": "completed"}))
    assert edge.run(5) == [[8101]]
    edge.fleet.delete("bundle/old")
    assert edge.run(5)[-1] is None


def claims(edge):
    return {route.spec.claim: [place.port for place in route.spec.backends] for route in edge.fleet.list("route")}


@pytest.mark.parametrize("renamed", [{"host": "new.example"}, {"path": "/v2"}])
def test_a_route_that_a_failed_release_removes_is_served_until_a_release_succeeds(edge, renamed):
    edge.apply(shop=web(HOST))
    edge.run(15)
    edge.apply(shop=web(HOST | renamed, env={"VERSION": "2"}))
    edge.run(3)
    for _ in range(2):
        while edge.fleet.get("job/shop/primary/web").status.phase != "running":
            edge.run(1)
        edge.fleet.exit("job/shop/primary/web", 1)
    assert edge.run(30)[-1] == [8101]
    assert edge.fleet.get("bundle/shop").status.rollout.fallen_back
    edge.apply(shop=web(HOST | renamed, env={"VERSION": "3"}))
    edge.run(15)
    assert list(claims(edge)) == ["new.example" if "host" in renamed else "shop.example/v2"]


def test_a_route_is_removed_immediately_if_no_job_changes_with_it(edge):
    edge.apply(shop=web(HOST))
    edge.run(15)
    edge.apply(shop=web(HOST, env={"VERSION": "2"}))
    edge.run(3)
    edge.fleet.exit("job/shop/primary/web", 1)
    edge.apply(shop=web(env={"VERSION": "2"}))
    edge.fleet.advance(1)
    assert claims(edge) == {}


def test_a_removed_path_does_not_stay_open_on_a_host_that_the_release_restricts(edge):
    edge.apply(shop=web(HOST, HOST | {"path": "/admin"}))
    edge.run(15)
    edge.apply(shop=web(HOST | {"allowFrom": ["10.0.0.0/8"]}, env={"VERSION": "2"}))
    edge.run(1)
    assert list(claims(edge)) == ["shop.example"]


def test_another_bundle_takes_over_a_route_that_a_failed_release_has_removed(edge):
    edge.apply(shop=web(HOST))
    edge.run(15)
    edge.apply(shop=web(env={"VERSION": "2"}))
    edge.run(3)
    edge.fleet.exit("job/shop/primary/web", 1)
    edge.listening.add(8201)
    edge.apply(new=web(HOST, ports=[8201]))
    assert edge.run(10)[-1] == [8201]


def move_to_a_crashing_bundle(edge):
    edge.apply(old=web(HOST))
    edge.run(15)
    edge.apply(old=web(), new=web(HOST, ports=[8201]))
    edge.run(2)
    edge.fleet.exit("job/new/primary/web", 1)


def test_a_bundle_that_crashes_while_taking_a_route_over_stalls_until_it_is_fixed(edge):
    move_to_a_crashing_bundle(edge)
    assert edge.fleet.condition("bundle/new", "Stalled")[1] == (
        "shop.example still leads to bundle/old: new/primary/web has crashed. "
        "Apply a fix, or give the route back with `rmctl undo bundle/old`"
    )
    edge.listening.add(8201)
    edge.apply(new=web(HOST, ports=[8201], env={"VERSION": "2"}))
    assert edge.run(20)[-1] == [8201]
    assert edge.fleet.condition("bundle/new")[0] == "AllRunning"


def test_the_failed_bundle_can_be_deleted_only_once_an_undo_has_taken_the_route_back(edge):
    move_to_a_crashing_bundle(edge)
    user = ApiUser(edge.fleet)
    with pytest.raises(Problem, match="which bundle/old is still serving"):
        user.delete("bundle/new")
    user.undo("bundle/old")
    assert edge.run(10)[-1] == [8101]
    assert edge.fleet.get(ROUTE).spec.bundle == "old"
    assert "belongs to bundle/old, which claims it too" in edge.fleet.condition("bundle/new", "Stalled")[1]
    user.delete("bundle/new")
    assert edge.run(5) == [[8101]]


@pytest.mark.parametrize(("response", "is_running"), [(Response(500), False), (Response(404), True)])
def test_a_route_returns_from_a_bundle_that_fails_its_requests_until_that_is_restarted(edge, response, is_running):
    edge.respond = lambda job: response if job.startswith("new") else Response()
    edge.listening.add(8201)
    edge.apply(old=web(HOST), **({"new": web(ports=[8201])} if is_running else {}))
    edge.run(20)
    edge.apply(old=web(), new=web(HOST, ports=[8201]))
    for _ in range(20):
        edge.run(1)
        assert edge.fleet.condition("bundle/new")[0] != "AllRunning"
    assert edge.run(70) == [[8101]]
    assert "shop.example leads to bundle/old again" in edge.fleet.condition("bundle/new", "Stalled")[1]
    edge.respond = lambda _job: Response()
    restarted = a_bundle(web(HOST, ports=[8201]), restartedAt=rfc3339(edge.fleet.clock.time))
    ApiUser(edge.fleet).apply("bundle/new", restarted)
    assert edge.run(20)[-1] == [8201]
    assert (edge.fleet.condition("bundle/new")[0], edge.fleet.get(ROUTE).spec.takeover) == ("AllRunning", None)


def test_a_route_that_the_new_bundle_has_served_well_cannot_be_taken_back(edge):
    edge.respond = lambda _job: Response()
    edge.listening.add(8201)
    edge.apply(old=web(HOST))
    edge.run(20)
    edge.apply(old=web(), new=web(HOST, ports=[8201]))
    assert edge.run(15)[-1] == [8201]
    assert edge.fleet.condition("bundle/new")[0] == "AllRunning"
    with pytest.raises(Problem, match="already used by bundle/new"):
        ApiUser(edge.fleet).undo("bundle/old")
