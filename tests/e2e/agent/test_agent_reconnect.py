"""After a server restart, all agents reconnect automatically and none is declared lost."""

from __future__ import annotations

import asyncio
import json

import anyio
import pytest

from tests.support.fake_agents import FakeAgents, prepare_directory
from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

AGENTS = 40


def ready_reasons(fleet: Fleet) -> list[str]:
    nodes = json.loads(fleet.rmctl("get", "nodes", "-o", "json").out)["items"]
    return [c["reason"] for node in nodes for c in node["status"]["conditions"] if c["type"] == "Ready"]


@pytest.mark.req("S17")
@pytest.mark.anyio
async def test_agents_reconnect_after_a_server_restart():
    names = [f"node-{number:02d}" for number in range(AGENTS)]
    with a_fleet() as fleet:
        prepare_directory(fleet.directory, names)
        server = await asyncio.to_thread(fleet.server)
        fakes = FakeAgents(f"unix:{fleet.directory}/agents.sock", names)
        async with fakes.running():
            with anyio.fail_after(60):
                await fakes.all_connected()
            server.popen.terminate()
            await asyncio.to_thread(server.popen.wait)
            with anyio.fail_after(60):
                await fakes.all_connected(0)
            await asyncio.to_thread(fleet.server)
            with anyio.fail_after(60):
                await fakes.all_connected()
            await asyncio.to_thread(
                until, lambda: ready_reasons(fleet), lambda reasons: reasons == ["Connected"] * AGENTS
            )
            events = await asyncio.to_thread(fleet.rmctl, "events", "-o", "json")
    assert "no heartbeat: lost" not in events.out
    assert len(fakes.arrivals) >= 2 * AGENTS
