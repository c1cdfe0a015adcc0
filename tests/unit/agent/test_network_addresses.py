"""The choice of a private network's subnet and addresses."""

from __future__ import annotations

import sys
from ipaddress import IPv4Address, IPv4Network

import pytest

from rmctl.agent.containers.addresses import (
    MAX_JOBS,
    UsedSubnet,
    assign_addresses,
    explain_no_subnet,
    find_free_subnet,
    mac_address_of,
    parse_routes,
)

RANGE, SUBNET = IPv4Network("10.213.0.0/22"), IPv4Network("10.213.1.0/24")


def routes(*subnets: str) -> list[UsedSubnet]:
    return [UsedSubnet(IPv4Network(subnet), f"the route {subnet} (eth0)") for subnet in subnets]


@pytest.mark.parametrize(
    ("used", "free"),
    [
        ((), "10.213.0.0/24"),
        (("10.213.0.0/24", "10.213.2.0/24", "192.168.0.0/16"), "10.213.1.0/24"),
        (("10.213.0.0/23", "10.213.2.77/32"), "10.213.3.0/24"),
    ],
)
def test_the_first_subnet_that_overlaps_nothing_is_chosen(used: tuple[str, ...], free: str) -> None:
    assert find_free_subnet(RANGE, routes(*used)) == IPv4Network(free)


@pytest.mark.parametrize(
    ("used", "reason"),
    [
        (
            ("10.213.0.0/23", "10.213.2.0/23"),
            (
                "every /24 of the node's network range 10.213.0.0/22 is in use; "
                "start its agent with a larger --network-range"
            ),
        ),
        (
            ("10.213.0.0/24", "10.0.0.0/8"),
            (
                "the node's network range 10.213.0.0/22 overlaps the route 10.0.0.0/8 (eth0); "
                "start its agent with another --network-range"
            ),
        ),
    ],
)
def test_an_exhausted_range_is_distinguished_from_a_colliding_one(used: tuple[str, ...], reason: str) -> None:
    assert (find_free_subnet(RANGE, routes(*used)), explain_no_subnet(RANGE, routes(*used))) == (None, reason)


def test_default_routes_do_not_count_as_used() -> None:
    def line(subnet: str) -> str:
        network = IPv4Network(subnet)
        address, mask = (int.from_bytes(part.packed, sys.byteorder) for part in (network[0], network.netmask))
        return f"eth0\t{address:08X}\t00000000\t0001\t0\t0\t0\t{mask:08X}\t0\t0\t0   "

    table = ("0.0.0.0/0", "0.0.0.0/1", "128.0.0.0/1", "10.0.0.0/8", "172.31.16.0/20", "192.0.2.7/32")
    assert parse_routes(map(line, table)) == routes(*table[3:])


def test_jobs_keep_their_addresses_when_others_are_added_and_removed() -> None:
    first = assign_addresses(SUBNET, {}, ["db", "web"])
    assert assign_addresses(SUBNET, first, ["cache", "web"]) == {"db": SUBNET[2], "web": SUBNET[3], "cache": SUBNET[4]}


def test_a_removed_jobs_address_is_reused_once_the_subnet_is_full() -> None:
    jobs = [f"job-{number}" for number in range(MAX_JOBS)]
    full = assign_addresses(SUBNET, {}, jobs)
    assert set(full.values()) == set(SUBNET.hosts()) - {SUBNET[1]}
    replaced = assign_addresses(SUBNET, full, [*jobs[1:], "new"])
    assert replaced == {job: full[job] for job in jobs[1:]} | {"new": full["job-0"]}


def test_the_mac_address_is_the_one_that_older_docker_versions_derive() -> None:
    assert mac_address_of(IPv4Address("10.213.1.2")) == "02:42:0a:d5:01:02"
