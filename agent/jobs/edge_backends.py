"""Asks the node's HAProxy for which hosts it gets no response from any backend, and closes held routes' streams."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

import anyio
from anyio import to_thread

from rmctl.agent.edge.held_streams import HeldStreams
from rmctl.agent.edge.proxies import find_hosts_without_backend
from rmctl.agent.jobs.instance import JobInstance

POLL_SECONDS, IDLE_POLL_SECONDS = 1.0, 5.0


class BackendMonitor:
    def __init__(self, instances: Callable[[], Iterable[JobInstance]]) -> None:
        self._instances = instances
        self.hosts_without_backend: tuple[str, ...] = ()
        self.on_change: Callable[[], None] = lambda: None

    async def watch(self) -> None:
        streams = HeldStreams()
        while True:
            running = (each for each in self._instances() if each.request.proxy == "haproxy" and each.facts.alive)
            proxy = next(running, None)
            hosts: tuple[str, ...] | None = ()
            if proxy is not None:
                with suppress(OSError):
                    hosts = await to_thread.run_sync(find_hosts_without_backend, proxy.target.directory)
                    await to_thread.run_sync(streams.close_drained, proxy.target.directory, anyio.current_time())
            if hosts is not None and hosts != self.hosts_without_backend:
                self.hosts_without_backend = hosts
                self.on_change()
            await anyio.sleep(IDLE_POLL_SECONDS if proxy is None else POLL_SECONDS)
