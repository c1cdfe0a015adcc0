"""Injects faults: kills servers, agents and jobs, cuts links, reboots machines, changes clocks, fills the disk."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.simulation.model.scheduler import SimTask
    from tests.simulation.world import World

JUMPS = (-100.0, -20.0, -1.0, 5.0, 20.0, 70.0, 3600.0)


class Faults:
    """Runs each fault in its own task, so that any two can overlap."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = world.random
        self._scheduler = world.scheduler

    def begin(self) -> None:
        kinds: dict[str, Callable[[], None]] = {
            "kills": self._kill,
            "stops": self._stop,
            "cuts": self._cut,
            "lags": self._lag,
            "agent_kills": self._agent,
            "reboots": self._reboot,
            "crashes": self._crash,
            "jumps": self._jump,
            "full": self._fill,
        }
        for kind, inject in kinds.items():
            mean = getattr(self._world.rates, kind)
            times = int(mean + self._random.random())
            for number in range(times):
                self._world.run_fault(f"{kind}-{number}", lambda strike=inject: self._inject_once(strike))
        self._scheduler.stall = self._stall if self._world.rates.stalls else lambda _task: 0.0
        if self._world.cluster is not None:
            self._scheduler.stall = self._world.cluster.seconds_hung
            for number in range(int(self._world.profile.hangs + self._random.random())):
                self._world.run_fault(f"hangs-{number}", lambda: self._inject_once(self._hang))

    def _inject_once(self, strike: Callable[[], None]) -> None:
        self._scheduler.sleep(self._random.random() * self._world.profile.span_seconds)
        strike()
        self._world.disturb()

    def _hold(self, seconds: list[float]) -> None:
        self._scheduler.sleep(self._random.choice(seconds) * self._world.profile.pace)

    def _kill(self) -> None:
        """Simulate `kill -9` of the server at an arbitrary point."""
        server = self._world.pick_server()
        if server is not None and not self._world.healing:
            self._world.kill_server(server)
            self._hold([0.0, 1.0, 20.0, 60.0])
            self._world.boot()

    def _stop(self) -> None:
        server = self._world.pick_server()
        if server is None or self._world.healing:
            return
        self._world.withdraw(server)
        task = server.environment.spawn("stop", server.stop)
        task.join(60.0)
        self._world.kill_server(server)
        self._hold([0.0, 3.0])
        self._world.boot()

    def _hang(self) -> None:
        server, seconds = self._world.pick_server(), self._random.choice([3.0, 12.0, 30.0, 60.0])
        if server is not None and self._world.cluster is not None:
            self._world.counts["hangs"] += 1
            self._world.cluster.hang(server, seconds)
            self._world.disturb(seconds)
            self._scheduler.sleep(seconds)

    def _cut(self) -> None:
        nodes = self._world.nodes
        victims = nodes if self._random.random() < 0.1 else [self._random.choice(nodes)]
        for node in victims:
            node.link.cut()
        self._world.counts["cuts"] += len(victims)
        self._world.disturb()
        self._hold([2.0, 12.0, 20.0, 50.0, 70.0, 90.0, 150.0])
        for node in victims:
            node.link.restore()

    def _lag(self) -> None:
        """Delay the server's messages, and then drop the node's."""
        node = self._random.choice(self._world.nodes)
        self._world.counts["lags"] += 1
        node.link.down.latency = self._random.uniform(5.0, 14.5)
        self._scheduler.sleep(self._random.uniform(20.0, 60.0))
        node.link.up.open = False
        self._world.disturb()
        self._hold([20.0, 70.0, 100.0])
        node.link.restore()

    def _agent(self) -> None:
        node = self._random.choice(self._world.nodes)
        self._world.counts["agents"] += 1
        node.kill()
        self._hold([0.0, 2.0, 30.0, 90.0])
        if not node.up:
            node.start()

    def _reboot(self) -> None:
        node = self._random.choice(self._world.nodes)
        self._world.counts["reboots"] += 1
        draw = self._random.random()
        node.reboot(wiped=draw < 0.3, clean=draw > 0.65)
        self._hold([0.0, 20.0, 90.0])
        if not node.up:
            node.start()

    def _crash(self) -> None:
        alive = [(node, process) for node in self._world.nodes for process in node.machine.alive()]
        if alive:
            node, process = self._random.choice(alive)
            node.machine.end(process, "exited", signal=9)
            self._world.counts["crashes"] += 1

    def _jump(self) -> None:
        """Step every wall clock. Monotonic clocks are unaffected."""
        self._scheduler.offset += self._random.choice(JUMPS)
        self._world.counts["jumps"] += 1

    def _fill(self) -> None:
        self._world.counts["full disks"] += 1
        seconds = self._random.choice([0.5, 3.0, 15.0]) * self._world.profile.pace
        self._world.disk.fill(full=True)
        self._world.disturb(seconds)
        self._scheduler.sleep(seconds)
        self._world.disk.fill(full=False)

    def _stall(self, task: SimTask) -> float:
        """Return the number of seconds to suspend a server task.

        Only the tasks in `Profile.stalled` are eligible. In production, a stalled writer delays the whole server, and
        streams and calls share one event loop, so none of those can stall independently.
        """
        server = self._world.server
        if self._world.healing or server is None:
            return 0.0
        kind = task.name.partition("/")[2]
        if task.process is not server.environment or not kind.startswith(self._world.profile.stalled):
            return 0.0
        if self._random.random() >= self._world.rates.stalls:
            return 0.0
        seconds = self._random.choice(self._world.profile.stall_seconds)
        self._world.counts["stalls"] += 1
        self._world.disturb(seconds)
        return seconds
