"""The agent checks whether a port is free by binding it."""

from __future__ import annotations

import socket

import pytest

from rmctl.agent.jobs.admission import find_taken_port

KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}


@pytest.mark.req("F213")
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_a_port_conflicts_only_on_the_same_address_and_protocol(protocol: str):
    with socket.socket(socket.AF_INET, KINDS[protocol]) as holder:
        holder.bind(("127.0.0.31", 0))
        if protocol == "tcp":
            holder.listen()
        number = holder.getsockname()[1]
        other = {"tcp": "udp", "udp": "tcp"}[protocol]
        assert find_taken_port((f"{number}/{protocol}",), "127.0.0.31") == (
            f"{number}/{protocol} at 127.0.0.31: Address already in use"
        )
        assert find_taken_port((f"{number}/{other}",), "127.0.0.31") is None
        assert find_taken_port((f"{number}/{protocol}",), "127.0.0.32") is None
    assert find_taken_port((f"{number}/{protocol}",), "127.0.0.31") is None


def test_a_non_local_address_is_reported():
    assert find_taken_port(("8101/tcp",), "192.0.2.1") == "8101/tcp at 192.0.2.1: Cannot assign requested address"


def test_a_job_without_ports_has_no_conflict():
    assert find_taken_port((), "127.0.0.31") is None
