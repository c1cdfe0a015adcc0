"""The agent reports where a routed instance listens, until its routed port is open."""

from __future__ import annotations

import socket
import sys

import pytest

from tests.fixtures.processes import agent_world  # noqa: F401
from tests.support.agent_world import World

pytestmark = pytest.mark.anyio

ADDRESS = "127.0.0.41"
LISTEN = """
import os, socket, sys, time
if os.fork():
    os.wait()
wrong = socket.create_server(("127.0.0.42", int(sys.argv[1])))
while not os.path.exists("migrated"):
    time.sleep(0.05)
right = socket.create_server((os.environ["RM_NODE_ADDRESS"], int(sys.argv[1])))
time.sleep(600)
"""


async def test_a_childs_socket_is_reported_until_the_routed_port_is_open(world: World):
    agent = await world.agent(address=ADDRESS)
    with socket.create_server(("127.0.0.43", 0)) as foreign:
        port = foreign.getsockname()[1]
        job = world.job(
            command=[sys.executable, "-c", LISTEN, str(port)],
            requirements={"requiredHostPorts": [f"{port}/tcp"]},
            readiness={"tcp": port},
        )
        await world.send_routed(job, port)
        await world.listeners(job, f"127.0.0.42:{port}")
        detail = f"; it is listening only on 127.0.0.42:{port}, and its route needs port {port}"
        await world.until(lambda tx: world.instances(tx, job)[0].not_ready_detail.endswith(detail))
    await agent.kill()
    await world.agent(address=ADDRESS)
    await world.listeners(job, f"127.0.0.42:{port}")
    (world.work(job) / "migrated").touch()
    await world.listeners(job)
