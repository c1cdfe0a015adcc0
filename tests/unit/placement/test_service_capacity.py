"""Nodes reserve capacity and ports for node services, whose claims do not otherwise affect placement."""

from __future__ import annotations

import pytest

from rmctl.placement import Amounts, Claim, FleetView, NodeView, PoolPolicy, Request, Spare, TierPolicy, place
from rmctl.placement.policy import Shape
from rmctl.placement.result import Provision
from rmctl.placement.services import Service

POLICY = PoolPolicy(tiers=(TierPolicy(name="own"),))
PORT = "9100/tcp"


def ship(vcpu: float = 1, *ports: str, **fields) -> Service:
    defaults = {"requires": (), "selects": lambda *_node: True, "owner": lambda node: f"default/ship.primary.{node}"}
    return Service(Amounts(int(vcpu * 1000)), ports, **{**defaults, **fields})


def a_fleet(*services: Service, vcpu: int = 4, **fields) -> FleetView:
    fleet = FleetView()
    fleet.put_services(services)
    fleet.put_node(NodeView(name="n", pool="local", tier="own", capacity=Amounts(vcpu * 1000), **fields))
    return fleet


def job_request(vcpu: float, *ports: str, **fields) -> Request:
    amounts = Amounts(int(vcpu * 1000))
    names = {"owner": "default/web.primary.web", "bundle": "web", "role": "primary", "job": "web"}
    return Request(**{**names, "pool": "local", "amounts": amounts, "ports": ports, **fields})


def service_request(vcpu: float = 1) -> Request:
    return job_request(vcpu, owner="default/ship.primary.n", pin="n", service=True)


def claim_of(vcpu: float, owner: str = "default/old.primary.old", *ports: str, service: bool = False) -> Claim:
    return Claim(owner, "n", owner, Amounts(int(vcpu * 1000)), ports, service=service)


def fits(request: Request, fleet: FleetView, policy: PoolPolicy = POLICY) -> bool:
    return place(request, fleet, policy).placed


def test_a_new_node_reserves_capacity_for_its_service():
    fleet = a_fleet(ship())
    assert (fits(job_request(3), fleet), fits(job_request(3.5), fleet), fits(service_request(), fleet)) == (
        True,
        False,
        True,
    )
    fleet.put_claim(claim_of(1, "default/ship.primary.n", service=True))
    assert (fits(job_request(3), fleet), fits(job_request(3.5), fleet)) == (True, False)


def test_freed_capacity_on_a_full_node_goes_to_the_service():
    fleet = a_fleet(ship(2))
    for number in range(4):
        fleet.put_claim(claim_of(1, f"default/old.primary.j{number}"))
    fleet.drop_claim("default/old.primary.j0")
    assert not fits(job_request(1), fleet)
    fleet.drop_claim("default/old.primary.j1")
    assert (fits(job_request(1), fleet), fits(service_request(2), fleet)) == (False, True)


def test_a_service_port_is_reserved():
    assert not fits(job_request(1, PORT), a_fleet(ship(1, PORT)))


@pytest.mark.parametrize("service", [ship(5), ship(1, PORT), ship(requires=("rmctl/driver.container",))])
def test_an_unschedulable_service_reserves_nothing(service):
    """The service is larger than the node, its port is in use, or the node lacks a required label."""
    fleet = a_fleet(service)
    fleet.put_claim(claim_of(1, "default/old.primary.old", PORT))
    assert fits(job_request(3), fleet)


def test_services_do_not_reserve_capacity_against_each_other():
    other = ship(3, owner=lambda node: f"default/other.primary.{node}")
    assert fits(service_request(4), a_fleet(ship(4), other))


def test_a_node_with_nothing_but_services_is_empty():
    fleet = a_fleet(spare=Spare(("encode",), exclusive=True))
    fleet.put_claim(claim_of(1, "default/ship.primary.n", service=True))
    node = fleet.node("n")
    assert node is not None
    assert node.unconsumed_spare
    assert not fits(job_request(1), fleet)
    assert fits(job_request(1, template="encode", exclusive=True), fleet)


@pytest.mark.parametrize(
    ("reason", "runs"),
    [("cordoned", True), ("draining", True), ("unhealthy", True), ("dedicated=tv", True), ("unreachable", False)],
)
def test_services_run_on_every_node_that_can_run_anything(reason, runs):
    assert fits(service_request(), a_fleet(no_schedule=(reason,))) is runs


@pytest.mark.req("F31")
def test_instance_type_selection_accounts_for_services():
    sizes = {"small": Amounts(2000), "large": Amounts(4000)}
    shapes = tuple(Shape(instance_type=name, capacity=amounts) for name, amounts in sizes.items())
    policy = PoolPolicy(tiers=(TierPolicy(name="spot", elastic=True, shapes=shapes),), provisioning=True)
    for services, chosen in (((), "small"), ((ship(),), "large"), ((ship(9),), "small")):
        fleet = FleetView()
        fleet.put_services(services)
        outcome = place(job_request(2), fleet, policy).outcome
        assert isinstance(outcome, Provision)
        assert outcome.shape.instance_type == chosen
