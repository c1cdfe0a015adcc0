"""Asks the node's HAProxy which hosts and jobs it cannot reach, and closes held routes' streams."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import anyio
from anyio import to_thread

from rmctl.agent.edge.held_streams import HeldStreams
from rmctl.agent.edge.proxies import find_hosts_without_backend
from rmctl.agent.edge.sessions import read_checks
from rmctl.agent.jobs.instance import JobInstance

POLL_SECONDS, IDLE_POLL_SECONDS = 1.0, 5.0


class BackendMonitor:
    def __init__(self, instances: Callable[[], Iterable[JobInstance]]) -> None:
        self._instances = instances
        self.hosts_without_backend: tuple[str, ...] = ()
        self.check_results: dict[str, bool] | None = None
        """None until a proxy has responded."""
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
                    self._update_results(await to_thread.run_sync(read_checks, proxy.target.directory))
                    await to_thread.run_sync(streams.close_drained, proxy.target.directory, anyio.current_time())
            if hosts is not None and hosts != self.hosts_without_backend:
                self.hosts_without_backend = hosts
                self.on_change()
            await anyio.sleep(IDLE_POLL_SECONDS if proxy is None else POLL_SECONDS)

    def _update_results(self, checks: Mapping[str, bool | None] | None) -> None:
        """A reload makes HAProxy forget its results, so the earlier ones stand until it has new ones."""
        if checks is None:
            return
        results = {name: result for name, result in (self.check_results or {}).items() if name in checks}
        results |= {name: result for name, result in checks.items() if result is not None}
        if results != self.check_results:
            self.check_results = results
            self.on_change()
