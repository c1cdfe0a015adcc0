"""Writes the rank files that keepalived tracks, and reports which floating addresses the node holds.

The agent needs no privilege for this: `rmctl node address` has created the files, and keepalived moves the addresses.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import anyio
import psutil
from anyio import to_thread

from rmctl.agent.shim.files import read_json, replace_json
from rmctl.agent.start_request import Applied, CommandDeferred, Outcome
from rmctl.resources.records.floating import RANK_DIRECTORY, Rank, check_ip, config_file, parse_router, pid_file

POLL_SECONDS = 0.1
IDLE_POLL_SECONDS = 2.0


class Ranks:
    """The ranks that the server has granted. They are stored in `record`, so that they outlast a restart."""

    def __init__(self, record: Path, needs_address: Callable[[str], bool]) -> None:
        self._record, self._needs_address = record, needs_address
        stored = read_json(record) or {}
        self._granted = {ip: Rank(ip, rank, tuple(instances)) for ip, (rank, instances) in stored.items()}
        self._lock = anyio.Lock()
        self.reports = self._read()
        self.router_ids = self._read_router_ids()
        self.on_change: Callable[[], None] = lambda: None

    async def grant(self, rank: Rank) -> Outcome:
        async with self._lock:
            granted = {ip: each for ip, each in (self._granted | {rank.ip: rank}).items() if each.rank}
            try:
                document = {ip: [each.rank, each.instances] for ip, each in granted.items()}
                await to_thread.run_sync(replace_json, self._record, document)
            except OSError as error:
                return CommandDeferred(f"the agent cannot write to its disk: {error.strerror}", IDLE_POLL_SECONDS)
            self._granted = granted
        self._refresh()
        return Applied()

    async def watch(self, on_setup: Callable[[], None]) -> None:
        """Keep the files current. `on_setup` is called when the node is set up for other addresses or router IDs."""
        while True:
            self._refresh()
            if self.router_ids != (current := self._read_router_ids()):
                self.router_ids = current
                on_setup()
            await anyio.sleep(POLL_SECONDS if current else IDLE_POLL_SECONDS)

    def _refresh(self) -> None:
        reports = self._read()
        for rank in reports:
            with suppress(OSError):  # the file has just been removed
                _write(RANK_DIRECTORY / rank.ip, rank.rank if any(map(self._needs_address, rank.instances)) else 0)
        if reports != self.reports:
            self.reports = reports
            self.on_change()

    def _read(self) -> tuple[Rank, ...]:
        ips = []
        with suppress(OSError):
            for path in sorted(RANK_DIRECTORY.iterdir()):
                with suppress(ValueError):
                    ips += [check_ip(path.name)] if os.access(path, os.W_OK) else []
        local = {each.address for addresses in psutil.net_if_addrs().values() for each in addresses} if ips else ()
        return tuple(
            replace(self._granted.get(ip) or Rank(ip), held=ip in local, stopped=self._is_stopped(ip)) for ip in ips
        )

    def _read_router_ids(self) -> dict[str, int | None]:
        """Map each address to its router ID, or to None if its configuration cannot be read."""
        router_ids: dict[str, int | None] = {rank.ip: None for rank in self.reports}
        for ip in router_ids:
            with suppress(OSError):
                if router := parse_router(config_file(ip).read_text(errors="replace")):
                    router_ids[ip] = router.router_id
        return router_ids

    def _is_stopped(self, ip: str) -> bool:
        try:
            return not psutil.pid_exists(int(pid_file(ip).read_text()))
        except (OSError, ValueError) as error:
            return isinstance(error, FileNotFoundError)


def _write(path: Path, rank: int) -> None:
    """Overwrite in place and at a fixed width, so that keepalived never reads an empty file."""
    text = f"{rank:<3}\n".encode()
    if path.read_bytes() != text:
        with path.open("r+b", buffering=0) as file:
            file.write(text)
