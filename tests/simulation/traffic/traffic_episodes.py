"""Episodes of routes and failover during restarts, drains and partitions."""

from __future__ import annotations

import math
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from rmctl.api.http.operations.switching import request_switch
from rmctl.api.http.problems import Problem
from rmctl.resources.kinds.failover import SwitchRequest
from rmctl.resources.names import Ref
from rmctl.store.db.transaction import Tx
from tests.simulation import stories
from tests.simulation.traffic.traffic_mix import backup_fields
from tests.simulation.traffic.verdict_features import release_under_traffic
from tests.simulation.workloads import features
from tests.simulation.workloads.mix import BUNDLE
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix


def open_requests(mix: EverythingMix) -> None:
    """Every instance has a request open when it is stopped, which may outlast `drainSeconds`."""
    mix.world.request_seconds = mix.pick(1.0, 5.0, math.inf)
    mix.web["drainSeconds"] = mix.pick(3, 8, 20)


def held_restart(mix: EverythingMix) -> None:
    """The bundle is restarted early, which holds its requests unless another job can serve them."""
    mix.web["routes"][0]["holdSeconds"] = mix.pick(0, 3, 30, 60)

    def restart() -> None:
        features.restart(mix)
        mix.world.scheduler.sleep(mix.pick(0.5, 3.0))

    mix.openings.append(restart)


def shared_host(mix: EverythingMix) -> None:
    """A second route has the same host, and must share its certificate instead of ordering another."""
    mix.web["routes"].append(mix.web["routes"][0] | {"path": "/api"})


def judged_release(mix: EverythingMix) -> None:
    """Clients use the route during a release, which is healthy, fails their requests, or meets an outage."""
    mix.openings.append(partial(release_under_traffic, mix))


def stale_edge(mix: EverythingMix) -> None:
    """While an edge node is cut off, a routed bundle is deleted, and another bundle asks for its node and port."""
    world, lone, intranet = mix.world, Ref("bundle", "lone", "default"), Ref("bundle", "intranet", "default")
    requirements = {"requiredCapacity": 0.05, "requiredHostPorts": ["8700/tcp"], "essential": False}
    route = mix.pick({"host": "lone.example.com", "tls": False}, {"listen": "9100/tcp"})

    def take_port(node: str) -> None:
        stories.write(world, partial(stories.delete, lone))
        mix.apply_manifest(intranet, a_bundle(a_job_entry("wiki", node=node, requirements=requirements)))

    def opening() -> None:
        mix.apply_manifest(lone, a_bundle(a_job_entry("lone", requirements=requirements, routes=[route])))
        world.scheduler.sleep(8.0)
        if (running := mix.pick_process(entry="lone")) is not None:
            node = running[0].name
            edges = sorted({each.facts.node for each in world.processes() if each.command.spec.proxy} - {node})
            if edges:
                mix.cut_off(mix.pick(*edges), mix.pick(1.0, world.lost_seconds + 4), partial(take_port, node))
                world.scheduler.sleep(8.0)
        for ref in (lone, intranet):
            stories.write(world, partial(stories.delete, ref))

    mix.openings.append(opening)


def removed_active_backup(mix: EverythingMix) -> None:
    """A release removes the backup, which has just been made active. The next one brings it back."""

    def switch(tx: Tx) -> None:
        with suppress(Problem):
            request_switch(tx, BUNDLE, SwitchRequest(role="backup", by="somebody"))

    def opening() -> None:
        mix.world.client.write(switch)
        mix.world.scheduler.sleep(8.0)
        removed = [(each, name, each.pop(name)) for each, name in backup_fields(mix) if name in each]
        mix.pick(features.good_update, features.bad_update)(mix)
        mix.world.scheduler.sleep(15.0)
        for document, name, value in removed:
            document[name] = value
        mix.release()

    mix.openings.append(opening)


def drained_edge(mix: EverythingMix) -> None:
    """The holder of the edge's address is drained while it has open requests."""
    world = mix.world
    world.lan.request_seconds = mix.pick(1.0, 3.0, 60.0)

    def opening() -> None:
        for name in [node.name for node in world.nodes if node.ranks.held][:1]:
            mix.movers.drain([name])
            world.scheduler.sleep(mix.pick(2.0, 10.0))
            mix.movers.uncordon(name)

    mix.openings.append(opening)
