"""More jobs than capacity: how soon waiting jobs get the room that others leave. `backlog=JOBS` sets how many wait."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.figures import Figure
from benchmarks.served import SHARE, run_apart, served
from rmctl.controllers.kinds.job.placement import retry_seconds

ROOM = 200
"""The jobs of a node."""


def measure(jobs: int = 1000) -> Iterator[Figure]:
    yield from run_apart(_run, max(jobs, 2 * ROOM))


async def _run(jobs: int) -> list[Figure]:
    async with served(2, ROOM * SHARE) as server:
        await server.rmctl("cordon", "node-1")
        await server.burst(ROOM)
        await server.add_backlog(jobs)
        at_once, _ = await server.make_room(ROOM, "uncordon", "node-1")
        bundles = (f"b{number}" for number in range(ROOM))
        singly, each = await server.make_room(ROOM, "delete", "--no-wait", "bundle", *bundles)
        await server.add_backlog(2 * ROOM, first=jobs)
        idle = await server.idle(retry_seconds(jobs))
    return [
        Figure("a node opens", f"{at_once:.1f} s until {ROOM} of {jobs:,} waiting jobs run", "", None),
        Figure(
            "jobs leave one by one", f"{singly:.1f} s for {ROOM}, {each * 1000:.0f} ms of processor time each", "", None
        ),
        Figure("waiting", f"{idle:.1%} of a core for {jobs:,} jobs", "", None),
    ]
