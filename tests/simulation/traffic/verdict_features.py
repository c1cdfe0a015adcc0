"""Sends requests through the simulated proxies during one release, and judges it by what the machines answered.

1. Responses halt only a version that fails requests, even during an outage that hits every version.
2. The rollout of a version that fails every request does not complete, if the server has had reports of both versions.
3. A rollout whose version has been found worse halts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.route import HTTP
from rmctl.resources.records.proxies import CONFIG
from tests.simulation.workloads.mix import BUNDLE
from tests.support.edge_traffic import EdgeTraffic

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

FAILS_REQUESTS = "failsRequests"
STEP_SECONDS, REQUESTS_PER_STEP = 2.0, 30
WATCH_SECONDS = 16
CONVINCING_STEPS = 4
"""This many reports of each version, from every proxy, leave the server no excuse."""


class Clients:
    def __init__(self, mix: Mix, *, is_outage: bool) -> None:
        self._world, self._is_outage = mix.world, is_outage
        self._edges: defaultdict[str, EdgeTraffic] = defaultdict(EdgeTraffic)
        self.reported: Counter[bool] = Counter()
        """The number of steps in which every proxy was heard, and had failures (True) or successes (False)."""

    def step(self) -> None:
        world, now = self._world, self._world.scheduler.monotonic
        heard: list[set[bool]] = []
        for proxy in (each for each in world.processes() if each.command.spec.proxy == HTTP and each.is_ready):
            node, answers = world.node(proxy.facts.node), set[bool]()
            traffic = self._edges[node.name]
            traffic.send(proxy.file(CONFIG) or "", REQUESTS_PER_STEP, now, partial(self._answer, answers))
            is_connected = node.link.open and node.connected_at is not None
            if is_connected and node.session is not None:
                node.session.send_up(traffic.report(now))
            heard.append(answers if is_connected else set())
        self.reported.update(set.intersection(*heard) if heard else ())
        world.scheduler.sleep(STEP_SECONDS)

    def _answer(self, answers: set[bool], job: str, endpoint: str) -> bool | None:
        for process in self._world.processes():
            address = self._world.node(process.facts.node).inventory.address
            endpoints = (f"{address}:{port.partition('/')[0]}" for port in process.facts.ports)
            if process.is_ready and process.command.job == job and endpoint in endpoints:
                answers.add(fails := self._is_outage or FAILS_REQUESTS in process.command.spec.parameters)
                return fails
        return None


def release_under_traffic(mix: Mix) -> None:
    world, update, case = mix.world, dict(mix.update), mix.pick("bad", "bad", "good", "outage")
    clients = Clients(mix, is_outage=case == "outage")
    for _ in range(CONVINCING_STEPS + 1):
        clients.step()
    before = world.watcher.latest_owner(BUNDLE)
    is_comparable = not before.status.rollout.is_active and clients.reported[False] >= CONVINCING_STEPS
    mix.update.update(haltOnErrors=True, minReadySeconds=WATCH_SECONDS)
    mix.release({FAILS_REQUESTS: 1} if case == "bad" else None)
    outcome = None
    for _ in range(25):
        clients.step()
        bundle = world.watcher.latest_owner(BUNDLE)
        assert isinstance(bundle, Bundle)
        rollout = bundle.status.rollout
        outcome = rollout.traffic["web"].outcome if "web" in rollout.traffic else None
        if outcome == "Worse" and case != "bad":
            world.fail(f"{BUNDLE} blames a healthy version for its responses: {rollout.traffic}")
        if rollout.halt is not None or bundle.generation > before.generation + 1:
            break
        if not rollout.is_active and bundle.status.observed_generation == bundle.generation:
            if is_comparable and clients.reported[True] > CONVINCING_STEPS:
                world.fail(f"{BUNDLE} has rolled out a version that fails every request: {rollout.traffic}")
            break
    else:
        if outcome == "Worse" and not rollout.promoted:
            world.fail(f"{BUNDLE} has not halted a version that it finds worse: {rollout.traffic}")
    world.counts[f"{case} releases judged as {outcome}"] += 1
    mix.update.clear()
    mix.update.update(update)
    mix.release()
