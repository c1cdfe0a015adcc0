"""Mounting bundle volumes, and removing them without ever touching a newer volume with the same name."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import anyio
import pytest

from rmctl.agent.containers.engine import EngineError
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.jobs.bundle_volumes import BundleVolume, BundleVolumes
from rmctl.agent.jobs.containers import named_volumes, settings_of
from rmctl.agent.jobs.unclaimed import UnclaimedVolumes
from rmctl.agent.start_request import Container, StartRequest
from tests.support.fake_engine import FakeDocker, served
from tests.unit.agent.orders import an_order

OLD, NEW = (BundleVolume("default", "shop.primary", "data", volume_id) for volume_id in ("old", "new"))
REMOVAL = "/volumes/shop.primary._shared.data"


def mounting(volume: BundleVolume, job: str = "db") -> StartRequest:
    container = Container(volumes={"/data": "data:ro", "/own": "own"}, bundle_volumes={"data": volume.id})
    return an_order(job=f"shop.primary.{job}", image="db", container=container)


class Node(FakeDocker):
    """An engine that records removals, and the data directory of its agent."""

    def __init__(self, data: Path) -> None:
        super().__init__()
        self.data = data
        self.removed: list[str] = []
        self.running: list[StartRequest] = []
        self.is_broken = False

    def respond(self, call: str, path: str) -> tuple[int, Any]:
        if self.is_broken:
            return 500, {"message": "out of order"}
        self.removed += [path] if call == "DELETE" else []
        return super().respond(call, path)

    def start_agent(self) -> BundleVolumes:
        volumes = BundleVolumes(
            self.data, ImageManager(f"unix:{self.data}/engine"), lambda: self.running, UnclaimedVolumes()
        )
        volumes.load()
        return volumes


@pytest.fixture
def node() -> Iterator[Node]:
    """A node that has the volume OLD. Its path is short enough for a socket."""
    with tempfile.TemporaryDirectory() as directory:
        node = Node(Path(directory))
        with served(node, node.data / "engine"):
            anyio.run(node.start_agent().prepare, mounting(OLD))
            yield node


def test_the_jobs_of_a_replica_mount_the_same_volume_and_keep_their_own_apart() -> None:
    binds = [settings_of(mounting(OLD, job), {}, [], "localhost")["HostConfig"]["Binds"] for job in ("db", "web")]
    assert binds == [
        ["shop.primary._shared.data:/data:ro", "shop.primary.db.own:/own"],
        ["shop.primary._shared.data:/data:ro", "shop.primary.web.own:/own"],
    ]
    assert named_volumes(mounting(OLD)) == ["own"]


def test_a_volume_survives_an_agent_restart_until_it_is_removed(node: Node) -> None:
    agent = node.start_agent()
    anyio.run(agent.prepare, mounting(OLD, "web"))
    assert (agent.list_all(), node.removed) == ((OLD,), [])
    assert anyio.run(agent.remove, OLD) == ""
    assert (node.start_agent().list_all(), node.removed) == ((), [REMOVAL])


def test_a_new_volume_starts_empty_and_is_not_removed_by_a_late_request(node: Node) -> None:
    agent = node.start_agent()
    anyio.run(agent.prepare, mounting(NEW))
    assert anyio.run(agent.remove, OLD) == ""
    assert (node.start_agent().list_all(), node.removed) == ((NEW,), [REMOVAL])


def test_a_volume_in_use_is_neither_removed_nor_replaced(node: Node) -> None:
    agent, node.running = node.start_agent(), [mounting(OLD)]
    assert "is still using it" in anyio.run(agent.remove, OLD)
    with pytest.raises(EngineError, match=r'cannot remove a deleted volume named "data": .* is still using it'):
        anyio.run(agent.prepare, mounting(NEW))
    assert (agent.list_all(), node.removed) == ((OLD,), [])


def test_a_volume_stays_listed_if_its_removal_fails(node: Node) -> None:
    node.is_broken = True
    assert "out of order" in anyio.run(node.start_agent().remove, OLD)
    assert node.start_agent().list_all() == (OLD,)


def test_after_a_restore_a_new_volume_inherits_the_data_of_one_that_the_backup_lacks(node: Node) -> None:
    anyio.run(node.start_agent().disown, [OLD.id])
    agent = node.start_agent()
    anyio.run(agent.prepare, mounting(NEW))
    assert (agent.list_all(), node.removed) == ((NEW,), [])
