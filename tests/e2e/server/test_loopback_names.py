"""A listener whose name resolves to loopback on the server's machine is reported wherever an admin would look."""

from __future__ import annotations

from tests.support.fleet import a_fleet

NAME = "127.1"
"""Resolves to 127.0.0.1 without a lookup, yet is no IP address to rmctl, like a host name in /etc/hosts."""


def test_status_and_doctor_name_the_bound_address():
    with a_fleet() as fleet:
        fleet.server("--http", f"{NAME}:0", "--http", "localhost:0", "--agents", "127.0.0.1:0")
        for text in (fleet.rmctl("server", "status").err, fleet.rmctl("doctor").out):
            [warning] = [line for line in text.splitlines() if "other machines cannot connect" in line]
            assert f"{NAME}:" in warning
            assert "is bound to 127.0.0.1" in warning
