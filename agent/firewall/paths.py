"""Checks that this node can connect to the ready members of a spread network on other nodes."""

from __future__ import annotations

import socket
from contextlib import suppress

import anyio
from anyio import to_thread

from rmctl.resources.names import job_display_name
from rmctl.resources.records.links import Links

TIMEOUT_SECONDS = 3.5
"""Covers two retransmissions, because the other node may get its links later."""


class PathChecker:
    """Connects once each time a member becomes ready, since a database logs a connection that sends nothing."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._reached: dict[tuple[str, str], set[tuple[str, int]]] = {}
        """By project and bundle."""

    async def find_problem(self, links: Links) -> str | None:
        replicas = {job.replica for job in links.jobs if job.node == self._node and job.names}
        peers = [job for job in links.jobs if job.replica in replicas and job.node != self._node and job.is_ready]
        endpoints = {(job.address, port.host): job for job in peers for port in job.ports[:1]}
        key = (links.project, links.bundle)
        reached = self._reached.pop(key, set()).intersection(endpoints)
        if endpoints:
            self._reached[key] = reached
        async with anyio.create_task_group() as tasks:
            for endpoint in endpoints.keys() - reached:
                tasks.start_soon(_connect, endpoint, reached)
        for (address, port), job in endpoints.items():
            if (address, port) not in reached:
                return (
                    f"cannot connect to {job_display_name(job.job)} at {address}:{port}; unless {job.node} is down, "
                    "a firewall is blocking it: allow the nodes to connect to each other, and in ufw or firewalld, "
                    "to be forwarded to containers"
                )
        return None


async def _connect(endpoint: tuple[str, int], reached: set[tuple[str, int]]) -> None:
    with suppress(OSError):
        with suppress(ConnectionRefusedError):  # the job is not listening, but the path is open
            await to_thread.run_sync(_open_and_close, endpoint, abandon_on_cancel=True)
        reached.add(endpoint)


def _open_and_close(endpoint: tuple[str, int]) -> None:
    socket.create_connection(endpoint, TIMEOUT_SECONDS).close()
