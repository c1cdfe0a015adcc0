"""A drain of the proxies that fails or hangs leaves the agent running, and releases the ports and the address."""

from __future__ import annotations

import errno
from unittest.mock import Mock

import anyio
import pytest

from rmctl.agent.jobs import edge_drain
from rmctl.agent.jobs.edge_drain import EdgeDrain

pytestmark = pytest.mark.anyio
IP = "127.0.0.1"


async def assert_drains_end() -> None:
    proxy = Mock(facts=Mock(id="proxy", alive=True), request=Mock(proxy="haproxy", ports=["0/tcp"]))
    drain = EdgeDrain(lambda: [proxy])
    with anyio.fail_after(10):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(drain.watch, lambda: [Mock(ip=IP, held=True, instances=["proxy"])])
            await anyio.wait_all_tasks_blocked()
            await drain.before_stop(proxy, 0.0, restarts=True)
            await drain.before_move(IP, 0.0)
            while drain.vacated_ports:
                await anyio.wait_all_tasks_blocked()
            assert drain.closing == set()
            tasks.cancel_scope.cancel()


@pytest.mark.parametrize("step", ["list_local_addresses", "_list_workers"])
async def test_a_drain_ends_if_the_agent_has_no_file_descriptors(step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(edge_drain, step, Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    await assert_drains_end()


async def test_a_drain_ends_if_closing_the_connections_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(edge_drain, "_drain_haproxy", lambda *_: anyio.sleep_forever())
    monkeypatch.setattr(edge_drain, "CLOSE_SECONDS", 0.0)
    monkeypatch.setattr(edge_drain, "TAKEOVER_SECONDS", 0.0)
    await assert_drains_end()
