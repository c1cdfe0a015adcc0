"""The agent checks whether a port is free by binding it."""

from __future__ import annotations

import errno
import socket
from typing import Any

import pytest

from rmctl.agent.errors import JobRejected
from rmctl.agent.jobs.admission import NodeResources, admit, find_taken_port
from rmctl.agent.start_request import Container, StartRequest

KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}


def with_ports(*ports: str, **fields: Any) -> StartRequest:
    return StartRequest("a.primary.b", "uid", "i1", "key", 1, ("true",), ports=ports, **fields)


@pytest.mark.req("F213")
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_a_port_conflicts_only_on_the_same_address_and_protocol(protocol: str):
    with socket.socket(socket.AF_INET, KINDS[protocol]) as holder:
        holder.bind(("127.0.0.31", 0))
        if protocol == "tcp":
            holder.listen()
        number = holder.getsockname()[1]
        other = {"tcp": "udp", "udp": "tcp"}[protocol]
        assert find_taken_port(with_ports(f"{number}/{protocol}"), "127.0.0.31") == (
            f"{number}/{protocol} at 127.0.0.31: Address already in use"
        )
        assert find_taken_port(with_ports(f"{number}/{other}"), "127.0.0.31") is None
        assert find_taken_port(with_ports(f"{number}/{protocol}"), "127.0.0.32") is None
    assert find_taken_port(with_ports(f"{number}/{protocol}"), "127.0.0.31") is None


def test_a_non_local_address_is_reported():
    assert (
        find_taken_port(with_ports("8101/tcp"), "192.0.2.1") == "8101/tcp at 192.0.2.1: Cannot assign requested address"
    )


def test_a_job_without_ports_has_no_conflict():
    assert find_taken_port(with_ports(), "127.0.0.31") is None


def test_a_loopback_port_is_checked_on_the_loopback_address():
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = f"{holder.getsockname()[1]}/tcp"
        request = with_ports(port, image="nginx", container=Container(loopback_ports=(port,)))
        assert find_taken_port(request, "127.0.0.31") == f"{port} at 127.0.0.1: Address already in use"


def test_a_port_that_the_agent_may_not_bind_is_left_to_the_container_engine(monkeypatch: pytest.MonkeyPatch):
    def deny(*_: object) -> None:  # `ip_unprivileged_port_start` may be 0, so no real port is certain to be denied
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(socket.socket, "bind", deny)
    assert find_taken_port(with_ports("80/tcp"), "127.0.0.31") == (
        "80/tcp at 127.0.0.31: Permission denied; lower the sysctl net.ipv4.ip_unprivileged_port_start"
    )
    assert find_taken_port(with_ports("80/tcp", image="nginx"), "127.0.0.31") is None


def test_every_port_of_a_range_is_checked():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as holder:
        holder.bind(("127.0.0.31", 0))
        number = holder.getsockname()[1]
        taken = find_taken_port(with_ports(f"{number - 1}-{number}/udp"), "127.0.0.31")
    assert taken == f"{number}/udp at 127.0.0.31: Address already in use"


def test_a_range_that_overlaps_a_running_job_is_rejected():
    node, alive = NodeResources(1000, 1, 1), [with_ports("10-19/udp")]
    admit(with_ports("20-29/udp", "15/tcp"), node, alive)
    with pytest.raises(JobRejected, match=r"10-19/udp is already declared by a\.primary\.b"):
        admit(with_ports("19-29/udp"), node, alive)
