"""Everyday work on a large fleet, with one lost zone and one server restart."""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random

import httpx2

from benchmarks.served import TIMEOUT_SECONDS, ServerUnderTest, document, served
from benchmarks.thousand.machines import NODE_VCPU, Machine, StartLog
from benchmarks.thousand.workload import CERTIFICATE_SECRET, DOMAIN, app_groups, endpoints, wrong_apps, wrong_edges
from rmctl.cli.client import paths
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import instant
from tests.support.lan import a_certificate

SILENCE_AT, RETURN_AT, RESTART_AT = 0.2, 0.5, 0.85
"""Fractions of the run. The restart is late, so that one process shows whether its memory grows."""
WRITE_SECONDS, DEPLOY_SECONDS, READ_SECONDS, DRAIN_SECONDS = 0.25, 2.0, 5.0, 15.0
POLL_SECONDS = 0.25
FILL_TIMEOUT_SECONDS = 3600.0
BUNDLES_PER_APPLY = 250
READS = ("get resources --problems", "why bundle/site-0", "get nodes", "get routes", "get jobs")
NODE_CHANGES = """
    SELECT revision, json_extract(document, '$.metadata.name'), json_extract(document, '$.status.lostAt')
    FROM changes WHERE revision > ? AND kind = 'node' ORDER BY revision
"""


@dataclass
class Measurements:
    """Durations are in seconds, and are infinite if the awaited state was never reached."""

    fill: float = 0.0
    fill_cpu: float = 0.0
    run: float = 0.0
    run_cpu: float = 0.0
    peak_mib: float = 0.0
    memory_mib: list[float] = field(default_factory=list)
    """Samples from the end of the fill until the restart."""
    requests: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    drains: list[float] = field(default_factory=list)
    slowest_heartbeat: float = 0.0
    zone_jobs: int = 0
    recovery_from_silence: float = math.inf
    recovery_from_loss: float = math.inf
    zone_cleanup: float = math.inf
    downtime: float = math.inf
    reconnection: float = math.inf
    violations: dict[str, list[str]] = field(default_factory=dict)


async def run(nodes: int, seconds: float, disconnect: Document | None = None) -> Measurements:
    log = StartLog()
    machines = [Machine(number, log) for number in range(nodes)]
    async with served(nodes, NODE_VCPU, disconnect, custom=machines) as server:
        transport = httpx2.AsyncHTTPTransport(uds=str(server.fleet.directory / "rmctl.sock"))
        async with httpx2.AsyncClient(transport=transport, base_url="http://rmctl", timeout=TIMEOUT_SECONDS) as client:
            return await Scenario(server, client, machines, log).run(seconds)


class Scenario:
    def __init__(
        self, server: ServerUnderTest, client: httpx2.AsyncClient, machines: list[Machine], log: StartLog
    ) -> None:
        self._server = server
        self._client = client
        self._machines = machines
        self._log = log
        self._zone: list[Machine] = []
        self._others: list[Machine] = []
        self._groups = app_groups(len(machines))
        self._apps = list(itertools.chain(*self._groups))
        self._random = Random(0)
        self._measured = Measurements()
        self._failed_requests: list[str] = []
        self._lost_at: dict[str, float] = {}
        self._revision = 0
        self._kills = 0
        self._is_up = asyncio.Event()
        self._is_up.set()
        self._is_over = asyncio.Event()

    async def run(self, seconds: float) -> Measurements:
        measured = self._measured
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat(self._observe, POLL_SECONDS))
            await self._fill()
            self._choose_zone()
            measured.memory_mib.clear()
            began, cpu_before = time.time(), self._server.cpu_seconds()
            tasks.create_task(self._repeat(self._write, WRITE_SECONDS))
            tasks.create_task(self._repeat(self._deploy, DEPLOY_SECONDS))
            tasks.create_task(self._repeat(self._read, READ_SECONDS))
            tasks.create_task(self._repeat(self._drain, DRAIN_SECONDS))
            for share, event in (
                (SILENCE_AT, self._lose_zone),
                (RETURN_AT, self._return_zone),
                (RESTART_AT, self._restart),
            ):
                await asyncio.sleep(began + share * seconds - time.time())
                await event()
            await asyncio.sleep(began + seconds - time.time())
            self._is_over.set()
        await self._server.settle()
        measured.run = await _when(self._has_converged) - began
        measured.run_cpu += self._server.cpu_seconds() - cpu_before
        measured.slowest_heartbeat = max(machine.slowest_heartbeat_seconds for machine in self._machines)
        self._read_losses()
        measured.violations = {
            "apps not running exactly once": wrong_apps(self._apps, self._machines),
            "edges with wrong backends": wrong_edges(self._machines),
            "nodes lost outside the zone": [machine.name for machine in self._others if machine.name in self._lost_at],
            "restarts without a cause": self._log.without_cause,
            "failed requests": self._failed_requests,
        }
        return measured

    async def _fill(self) -> None:
        server, edges = self._server, [machine for machine in self._machines if machine.is_edge]
        for key, text in zip(("tls.crt", "tls.key"), a_certificate(f"*.{DOMAIN}", days=90), strict=True):
            await server.rmctl("secret", "set", CERTIFICATE_SECRET, key, stdin=text)
        await server.rmctl("label", *(f"node/{machine.name}" for machine in edges), "edge=yes")
        await server.apply([document("edge", "edge", {"nodes": "edge=yes"})])
        began, cpu_before = time.time(), server.cpu_seconds()
        manifests = [app.manifest() for app in self._random.sample(self._apps, len(self._apps))]
        for first in range(0, len(manifests), BUNDLES_PER_APPLY):
            await server.apply(manifests[first : first + BUNDLES_PER_APPLY])
        self._measured.fill = await _when(self._has_converged, FILL_TIMEOUT_SECONDS) - began
        assert self._has_converged(), f"not running: {wrong_apps(self._apps, self._machines)}"
        await server.settle()
        self._measured.fill_cpu = server.cpu_seconds() - cpu_before

    def _choose_zone(self) -> None:
        """Choose the busiest zone that has an edge node, because bin packing may leave a zone nearly empty."""
        jobs = Counter(machine.zone for machine in self._machines for _ in machine.workload())
        zone = max((machine.zone for machine in self._machines if machine.is_edge), key=lambda name: jobs[name])
        self._zone = [machine for machine in self._machines if machine.zone == zone]
        self._others = [machine for machine in self._machines if machine.zone != zone]

    def _has_converged(self) -> bool:
        return not wrong_apps(self._apps, self._machines) and not wrong_edges(self._machines)

    async def _repeat(self, step: Callable[[int], Awaitable[None]], pause_seconds: float) -> None:
        for turn in itertools.count():
            await step(turn)
            try:
                await asyncio.wait_for(self._is_over.wait(), pause_seconds)
            except TimeoutError:
                continue
            return

    async def _observe(self, _turn: int) -> None:
        await self._is_up.wait()
        self._read_losses()
        mib = self._server.process.memory_info().rss / 2**20
        self._measured.peak_mib = max(self._measured.peak_mib, mib)
        if not self._kills:
            self._measured.memory_mib.append(mib)

    def _read_losses(self) -> None:
        for revision, node, lost_at in self._server.database.execute(NODE_CHANGES, (self._revision,)).fetchall():
            self._revision = revision
            if lost_at:
                self._lost_at.setdefault(node, instant(lost_at))

    async def _write(self, turn: int) -> None:
        await self._apply("a small write", document("template", "probe", {"command": ["echo", str(turn)]}))

    async def _deploy(self, turn: int) -> None:
        app = self._random.choice(self._groups[turn % len(self._groups)])
        app.release += 1
        await self._apply("a deploy request", app.manifest())

    async def _read(self, turn: int) -> None:
        command = READS[turn % len(READS)]
        await self._rmctl(f"`rmctl {command}`", *command.split())

    async def _drain(self, _turn: int) -> None:
        machine = self._random.choice([other for other in self._others if other.instances and not other.is_edge])
        machine.is_draining = True
        self._log.displaced.update(machine.instances)
        old, began = machine.workload(), time.time()

        def have_moved() -> bool:
            replaced = (self._log.latest[instance.job].instance != instance.instance_id for instance in old)
            return not machine.instances and all(replaced)

        await self._rmctl("`rmctl drain --no-wait`", "drain", machine.name, "--no-wait")
        self._measured.drains.append(await _when(have_moved) - began)
        await self._rmctl("`rmctl uncordon`", "uncordon", machine.name)
        machine.is_draining = False

    async def _lose_zone(self) -> None:
        silent_at = time.time()
        for machine in self._zone:
            machine.is_silent = True
            self._log.displaced.update(instance.instance_id for instance in machine.workload())
        missing = {instance.job for machine in self._zone for instance in machine.workload()}
        unrouted = {job for job, _ in endpoints(self._zone)}
        self._measured.zone_jobs = len(missing)

        def has_recovered() -> bool:
            # A job counts from its first recovery, because a later deploy or drain may stop it again.
            missing.difference_update(instance.job for machine in self._others for instance in machine.workload())
            backends = (machine.backends() for machine in self._others if machine.is_edge)
            unrouted.difference_update(job for job, _ in endpoints(self._others).intersection(*backends))
            return not missing and not unrouted

        await _when(lambda: bool(self._lost_at))
        recovered_at = await _when(has_recovered)
        self._measured.recovery_from_silence = recovered_at - silent_at
        self._measured.recovery_from_loss = recovered_at - min(self._lost_at.values(), default=silent_at)

    async def _return_zone(self) -> None:
        old = [(machine, instance.instance_id) for machine in self._zone for instance in machine.workload()]
        began = time.time()
        await asyncio.gather(*(self._server.workers.reconnect(machine.name) for machine in self._zone))
        stopped_at = await _when(lambda: not any(instance in machine.instances for machine, instance in old))
        self._measured.zone_cleanup = stopped_at - began

    async def _restart(self) -> None:
        self._measured.run_cpu += self._server.cpu_seconds()
        self._kills += 1
        self._is_up.clear()
        began = time.time()
        await self._server.kill()
        await self._server.start()
        self._measured.downtime = time.time() - began
        self._is_up.set()
        await asyncio.wait_for(self._server.workers.welcomed(), TIMEOUT_SECONDS)
        self._measured.reconnection = time.time() - began

    async def _apply(self, name: str, manifest: Document) -> None:
        async def send() -> str | None:
            try:
                response = await self._client.post(paths.BATCH, json={"documents": [manifest], "fieldManager": "rmctl"})
            except httpx2.TransportError as error:
                return repr(error)
            return None if response.is_success else response.text

        await self._time_request(name, send)

    async def _rmctl(self, name: str, *args: str) -> None:
        async def send() -> str | None:
            result = await asyncio.to_thread(self._server.fleet.rmctl, *args)
            return f"exit code {result.code}: {result.err}" if result.code else None

        await self._time_request(name, send)

    async def _time_request(self, name: str, send: Callable[[], Awaitable[str | None]]) -> None:
        """`send` returns its error, if any. A request that the kill interrupts is repeated after the downtime."""
        await self._is_up.wait()
        began, kills = time.monotonic(), self._kills
        error = await send()
        if kills != self._kills:
            await self._time_request(name, send)
            return
        self._measured.requests[name].append(time.monotonic() - began)
        if error is not None:
            self._failed_requests.append(f"{name}: {error}")


async def _when(condition: Callable[[], bool], timeout_seconds: float = TIMEOUT_SECONDS) -> float:
    """Return the Unix time at which the condition first held, or infinity after a timeout."""
    deadline = time.monotonic() + timeout_seconds
    while not condition():
        if time.monotonic() > deadline:
            return math.inf
        await asyncio.sleep(POLL_SECONDS)
    return time.time()
