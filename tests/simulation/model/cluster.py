"""Simulated servers that share one store.

Notifications may be delayed or lost, and a server may hang.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.store.cluster.store import SharedStore
from rmctl.store.db.writer import WriteRequest

if TYPE_CHECKING:
    from tests.simulation.model.scheduler import SimTask
    from tests.simulation.model.server import SimServer
    from tests.simulation.world import World

DELAYS = (0.0, 0.01, 0.3, None)
"""Notification delays in seconds; None means that it is lost."""


class Cluster:
    """`world.server` points to the server that committed last, because its state is up to date."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.servers: list[SimServer] = []
        self._hangs_until: dict[object, float] = {}
        self.hangs: list[tuple[float, float]] = []
        """When each hang began and ends."""
        self._last_writer: SimServer | None = None

    def connect(self, server: SimServer) -> SharedStore:
        """Open a server's store. The watcher sees each commit once, from the server that committed it."""
        world = self._world
        store = world.disk.shared_store(server.environment)
        store.on_out_of_step = lambda error: world.fail(str(error))
        publish = store.writer._publish

        def committed(done: list[WriteRequest]) -> None:
            publish(done)
            if server in self.servers:
                world.server = server
            if notifications := [note for request in done for note in request.notifications]:
                world.counts["commits by another server"] += self._last_writer not in (None, server)
                self._last_writer = server
                world.watcher.follow(notifications)
                for other in self.servers:
                    if other is not server and (delay := world.random.choice(DELAYS)) is not None:
                        world.scheduler.later(delay, other.store.notice_commit)

        store.writer._publish = committed
        return store

    def remove(self, server: SimServer) -> SimServer | None:
        """Remove a server and return one of the remaining servers, if any."""
        self.servers = [other for other in self.servers if other is not server]
        return next(iter(self.servers), None)

    def hang(self, server: SimServer, seconds: float) -> None:
        """Simulate SIGSTOP, followed by SIGCONT after `seconds`."""
        now = self._world.scheduler.monotonic
        self._hangs_until[server.environment] = now + seconds
        self.hangs.append((now, now + seconds))

    def seconds_hung(self, task: SimTask) -> float:
        return max(self._hangs_until.get(task.process, 0.0) - self._world.scheduler.monotonic, 0.0)
