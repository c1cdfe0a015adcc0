"""A stop that waits for open connections, with real shims and sockets."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from anyio import to_thread

from rmctl.agent.shim.connections import BLIND_WAIT_SECONDS, ConnectionWait, Drain
from tests.support.supervised_node import a_node
from tests.support.waiting import until
from tests.unit.agent.orders import an_order

pytestmark = pytest.mark.anyio
ECHO = """
import socket
server = socket.create_server(("127.0.0.1", 0))
open("port", "w").write(str(server.getsockname()[1]))
client, _ = server.accept()
while data := client.recv(9):
    client.sendall(data)
client.close()
server.accept()
"""


@asynccontextmanager
async def a_stopping_job(data, seconds):
    """Yield the node, the instance and a connection to it, after a stop that waits for that connection."""
    async with a_node(data) as node:
        order = an_order(instance=f"drain-{os.getpid()}", command=(sys.executable, "-Sc", ECHO))
        await node.supervisor.start(order, {})
        port = int(await to_thread.run_sync(until, lambda: "".join(map(Path.read_text, data.glob("jobs/*/port")))))
        with socket.create_connection(("127.0.0.1", port)) as client:
            drain = await node.supervisor.find(order.instance).locate_drain(seconds, [port])
            await node.supervisor.stop(order.instance, "stopped as asked", None, drain)
            yield node, order.instance, client


async def test_sigterm_follows_the_last_connection(tmp_path):
    async with a_stopping_job(tmp_path, 600) as (node, instance, client):
        await to_thread.run_sync(until, lambda: any(tmp_path.rglob("cause.json")))
        client.sendall(b"still")
        assert client.recv(9) == b"still"
        client.close()
        ended = await node.exit_of(instance)
    assert (ended.signal, ended.cause, ended.cut_connections) == (15, "stopped", 0)


async def test_the_limit_cuts_a_connection_and_counts_it(tmp_path):
    async with a_stopping_job(tmp_path, 0.3) as (node, instance, _):
        ended = await node.exit_of(instance)
    assert (ended.signal, ended.cut_connections) == (15, 1)


async def test_a_later_stop_ends_the_wait(tmp_path):
    async with a_stopping_job(tmp_path, 600) as (node, instance, _):
        await to_thread.run_sync(until, lambda: any(tmp_path.rglob("cause.json")))
        await node.supervisor.stop(instance, "stopped as asked", None)
        ended = await node.exit_of(instance)
    assert (ended.signal, ended.cut_connections) == (15, 1)


@pytest.mark.parametrize(("host", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)])
def test_only_the_named_ports_connections_count(host, family):
    with socket.create_server((host, 0), family=family) as busy, socket.create_server((host, 0), family=family) as idle:
        ports = [server.getsockname()[1] for server in (busy, idle)]
        with socket.create_connection((host, ports[0])):
            waits = [ConnectionWait(Drain(30, os.getpid(), [port]), 0.0) for port in ports]
            assert [wait.is_over(0.0) for wait in waits] == [False, True]


@pytest.mark.parametrize(("seconds", "expected"), [(30, BLIND_WAIT_SECONDS), (2, 2)])
def test_invisible_sockets_get_a_short_fixed_wait(seconds, expected):
    wait = ConnectionWait(Drain(seconds, 0, [80]), 0.0)
    assert [wait.is_over(now) for now in (0.0, expected - 0.5, expected)] == [False, False, True]
