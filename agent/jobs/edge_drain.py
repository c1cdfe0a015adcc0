"""Drains the node's proxies before one stops, or before the edge's address moves away.

A connection cannot follow the address, and nothing can tell its client afterwards. So new connections are delayed, open
requests get a few seconds, and the rest is closed while the node still has the address.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import anyio
import psutil
import structlog
from anyio import to_thread
from anyio.abc import TaskGroup

from rmctl.agent.edge import proxies
from rmctl.agent.edge.connection_delay import delaying_connections, list_local_addresses
from rmctl.agent.edge.sessions import close_sessions, list_sessions
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.shim.connections import OPEN, read_states
from rmctl.agent.shim.processes import is_running
from rmctl.agent.tasks import wait_in_thread
from rmctl.resources.records.floating import Rank
from rmctl.resources.records.proxies import REQUEST_DRAIN_SECONDS

POLL_SECONDS = 0.2
IDLE_POLL_SECONDS = 1.0
HANDSHAKE_SECONDS = 0.5
"""A connection that has just been accepted has no request yet."""
CLOSE_SECONDS = 3.0
"""Allowed for the reload before the wait for requests, and for closing the connections after it."""
TAKEOVER_SECONDS = 10.0
"""How much longer new connections are delayed if neither another node nor a new proxy takes over."""

log = structlog.get_logger()


class EdgeDrain:
    def __init__(self, instances: Callable[[], Iterable[JobInstance]]) -> None:
        self._instances = instances
        self._ranks: Callable[[], Iterable[Rank]] = tuple
        self._tasks: TaskGroup | None = None
        self.closing: set[str] = set()
        """The stopped instances whose address must stay, even if they have exited."""
        self._vacated_ports: dict[str, Sequence[str]] = {}

    @property
    def vacated_ports(self) -> set[str]:
        """The ports on which connections are waiting for the next proxy."""
        return {port for ports in list(self._vacated_ports.values()) for port in ports}

    async def watch(self, ranks: Callable[[], Iterable[Rank]]) -> None:
        """Run the drains, and close the requests that an unplanned move of the address has left without a client."""
        self._ranks = ranks
        held: set[str] = set()
        lost: set[str] = set()
        async with anyio.create_task_group() as self._tasks:
            while True:
                await anyio.sleep(IDLE_POLL_SECONDS)
                current = {rank.ip for rank in ranks() if rank.held}
                if gone := lost - current:  # connections survive a shorter absence
                    for proxy in self._list_proxies():
                        await to_thread.run_sync(_close_requests_to, gone, proxy)
                held, lost = current, held - current

    async def before_move(self, ip: str, seconds: float) -> None:
        """Return once the connections are closed. New ones keep waiting until the address has moved."""
        await self._start(partial(self._leave_address, ip, seconds))

    async def before_stop(self, proxy: JobInstance, seconds: float, *, restarts: bool) -> None:
        """Return once new connections are waiting. The shim stops the proxy when the others have been closed."""
        await self._start(partial(self._leave_ports, proxy, seconds, restarts))

    async def _start(self, drain: Callable[[anyio.Event], Awaitable[None]]) -> None:
        """Return when the drain sets its event, or ends. If it fails, the stop or move goes ahead without it."""
        may_proceed = anyio.Event()

        async def run() -> None:
            try:
                await drain(may_proceed)
            except Exception:
                log.exception("cannot drain the proxy's connections")
            finally:
                may_proceed.set()

        if self._tasks is not None:
            self._tasks.start_soon(run)
            await may_proceed.wait()

    async def _leave_address(self, ip: str, seconds: float, may_proceed: anyio.Event) -> None:
        if ip not in list_local_addresses():
            return
        running = self._list_proxies()
        with delaying_connections([ip], _tcp_ports(running)):
            await _close_connections(running, seconds)
            may_proceed.set()
            await _await_takeover(lambda: ip not in list_local_addresses())

    async def _leave_ports(self, proxy: JobInstance, seconds: float, restarts: bool, may_proceed: anyio.Event) -> None:
        """The address may leave with this proxy, so the other proxies lose their connections too.

        A restart keeps the address unless it fails. Otherwise a node without an agent could take it, and nothing would
        close that node's connections before the address returns.
        """
        instance = proxy.facts.id
        if not proxy.facts.alive or instance in self._vacated_ports:
            return
        ips = self._addresses_held_for(instance)
        affected = self._list_proxies() if ips else [proxy]
        self._vacated_ports[instance] = [port for each in affected for port in each.request.ports]
        if ips:
            self.closing.add(instance)
        try:
            with delaying_connections(ips, _tcp_ports(affected)):
                with delaying_connections(list_local_addresses(), _tcp_ports([proxy])):
                    may_proceed.set()
                    await _close_connections(affected, seconds)
                    if restarts:
                        has_restarted = await _await_takeover(lambda: self._has_successor(proxy))
                    else:
                        self.closing.discard(instance)
                        await _await_takeover(lambda: not proxy.facts.alive)
                if restarts:
                    await self._pass_address_on(instance, has_restarted=has_restarted)
                else:
                    await _await_takeover(lambda: ips.isdisjoint(list_local_addresses()))
        finally:
            self.closing.discard(instance)
            del self._vacated_ports[instance]

    async def _pass_address_on(self, instance: str, *, has_restarted: bool) -> None:
        """Wait until the server has granted the rank to the new proxy, or else until the address has left."""
        if has_restarted:
            await _await_takeover(lambda: not self._addresses_held_for(instance))
        self.closing.discard(instance)
        await _await_takeover(lambda: not self._addresses_held_for(instance))

    def _addresses_held_for(self, instance: str) -> set[str]:
        return {rank.ip for rank in self._ranks() if rank.held and instance in rank.instances}

    def _has_successor(self, proxy: JobInstance) -> bool:
        return not proxy.facts.alive and proxies.is_responding(proxy.target.directory, POLL_SECONDS)

    def _list_proxies(self) -> list[JobInstance]:
        return [each for each in self._instances() if each.request.proxy and each.facts.alive and _tcp_ports([each])]


def _tcp_ports(running: Iterable[JobInstance]) -> list[int]:
    return [int(port.removesuffix("/tcp")) for each in running for port in each.request.ports if port.endswith("/tcp")]


async def _await_takeover(is_done: Callable[[], bool]) -> bool:
    """Return False on timeout."""
    with anyio.move_on_after(TAKEOVER_SECONDS) as timeout:
        while not await wait_in_thread(is_done):  # noqa: ASYNC110 - neither keepalived nor a proxy notifies
            await anyio.sleep(POLL_SECONDS)
    return not timeout.cancelled_caught


async def _close_connections(running: Sequence[JobInstance], seconds: float) -> None:
    with anyio.move_on_after(seconds + 2 * CLOSE_SECONDS):
        async with anyio.create_task_group() as tasks:
            for proxy in running:
                tasks.start_soon(_drain_haproxy if proxy.request.proxy == "haproxy" else _drain_nginx, proxy, seconds)


async def _drain_haproxy(proxy: JobInstance, seconds: float) -> None:
    """After a reload, the old workers close each connection with its response. Only their exit closes the idle ones."""
    workers = _list_workers(proxy)
    with anyio.move_on_after(CLOSE_SECONDS / 2):
        while proxy.facts.alive and _list_workers(proxy) <= workers:
            await proxy.signal(signal.SIGUSR2)  # it is ignored during another reload
            await anyio.sleep(HANDSHAKE_SECONDS)
    await _finish_requests(proxy.target.directory, workers, seconds)
    if _list_workers(proxy) - workers:  # HAProxy would exit with its current worker
        await _terminate(workers)


async def _finish_requests(directory: Path, workers: Collection[psutil.Process], seconds: float) -> None:
    """Wait while one of the workers' requests may still be a short one, or they are unknown. Then close the rest."""
    deadline, is_late = anyio.current_time() + seconds, False
    seen_at: dict[tuple[int, str], float] = {}
    while not is_late and (pids := {worker.pid for worker in workers if worker.is_running()}):
        now = anyio.current_time()
        is_late = now >= deadline
        if (sessions := await wait_in_thread(list_sessions, directory)) is not None:
            remaining = [each for each in sessions if each.worker in pids]
            requests = ((each.worker, each.id) for each in remaining if not each.is_stream)
            seen_at = {request: seen_at.get(request, now) for request in requests}
            if is_late or all(now - at >= REQUEST_DRAIN_SECONDS for at in seen_at.values()):
                if not any(each.is_closable for each in remaining):
                    return
                await wait_in_thread(close_sessions, directory, remaining)
        await anyio.sleep(POLL_SECONDS)


async def _drain_nginx(proxy: JobInstance, seconds: float) -> None:
    """A port's connections show no requests, so all of them get the time. nginx replaces its worker by itself."""
    with anyio.move_on_after(min(seconds, REQUEST_DRAIN_SECONDS)):
        while any(state in OPEN for state in read_states(os.getpid(), _tcp_ports([proxy]))):  # noqa: ASYNC110
            await anyio.sleep(POLL_SECONDS)
        return
    await _terminate(_list_workers(proxy))


def _list_workers(proxy: JobInstance) -> set[psutil.Process]:
    job = proxy.directory.job()
    with suppress(psutil.Error):
        if job is not None and is_running(job.pid, job.start_time):
            return set(psutil.Process(job.pid).children())
    return set()


async def _terminate(workers: Iterable[psutil.Process]) -> None:
    for worker in workers:
        with suppress(psutil.Error):
            worker.terminate()
    await anyio.sleep(POLL_SECONDS)  # the clients must hear of it before the address leaves


def _close_requests_to(ips: Collection[str], proxy: JobInstance) -> None:
    directory = proxy.target.directory
    close_sessions(directory, (each for each in list_sessions(directory) or () if each.address in ips))
