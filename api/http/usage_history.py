"""The usage samples of the last half hour, for the graphs on a job's page.

Each server copies them from the store into its own memory, undecoded, so the history costs no writes.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import NamedTuple

from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.agent_report import Instance
from rmctl.store import job_usage
from rmctl.store.db.transaction import Tx

INTERVAL_SECONDS = 15.0
WINDOW_SECONDS = 1800.0
MAX_BYTES = 16 * 1024 * 1024
"""A large fleet gets a shorter history."""
BYTES_PER_NODE = 120
"""The overhead of a node's name and dictionary entry."""


class Point(NamedTuple):
    """The average usage of a job's running instances at one time."""

    at: float
    cpu_milli: int
    memory_bytes: int


class _Snapshot(NamedTuple):
    at: float
    samples: Mapping[str, bytes]
    size: int


class UsageHistory:
    """Readers on other threads need no lock, because the tuple of snapshots is only ever replaced."""

    def __init__(self) -> None:
        self._snapshots: tuple[_Snapshot, ...] = ()

    async def record_next(self, read: Callable[[Callable[[Tx], None]], Awaitable[None]]) -> None:
        await asyncio.sleep(INTERVAL_SECONDS)
        await read(self.record)

    def record(self, tx: Tx) -> None:
        samples = job_usage.read_samples(tx)
        kept = [_Snapshot(tx.now, samples, sum(len(data) + BYTES_PER_NODE for data in samples.values()))]
        size = kept[0].size
        for snapshot in reversed(self._snapshots):
            size += snapshot.size
            if size > MAX_BYTES or not 0 <= tx.now - snapshot.at <= WINDOW_SECONDS:
                break
            kept.append(snapshot)
        self._snapshots = tuple(reversed(kept))

    def points(self, instances: Iterable[Instance]) -> tuple[Point, ...]:
        """Return the usage of a job's instances, oldest first. Only an instance's own node can supply its samples."""
        ids_by_node = defaultdict(set)
        for instance in instances:
            ids_by_node[instance.node].add(instance.id)
        points = []
        for at, samples, _ in self._snapshots:
            own = [
                sample
                for node, ids in ids_by_node.items()
                for sample in wire.Usage.FromString(samples.get(node, b"")).instances
                if sample.instance_id in ids
            ]
            if own:
                cpu, memory = sum(max(0, s.cpu_milli) for s in own), sum(max(0, s.memory_bytes) for s in own)
                points.append(Point(at, cpu // len(own), memory // len(own)))
        return tuple(points)
