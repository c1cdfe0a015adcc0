"""Placement plugins in a real server: a hung filter rejects one pool's nodes and does not affect the server."""

from __future__ import annotations

import os
import select
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.support.fleet import SLEEPER, Fleet, a_fleet
from tests.support.pidfds import pidfd_open
from tests.support.waiting import until

PLUGIN = """
import time
from pathlib import Path
from rmctl.plugins import Plugin

def sleeps(request, node):
    if request.pool == "slow":
        time.sleep(1e6)

def counts(request, node):
    if request.bundle == "late":
        Path(DOOR).write_text("in")
        sum(range(10**12))

ours = Plugin("ours", filters={"sleeps": sleeps, "counts": counts})
"""
POOL = """\
apiVersion: rmctl/v1
kind: pool
metadata: {name: slow}
spec:
  tiers: [{name: local, kind: local-servers, scaleOut: fixed}]
"""
REASON = "sleeps: did not respond within 1s and is suspended for 1m"


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        os.mkfifo(fifo_path(fleet))
        (fleet.directory / "ours.py").write_text(PLUGIN.replace("DOOR", repr(str(fifo_path(fleet)))))
        yield fleet


def fifo_path(fleet: Fleet) -> Path:
    return fleet.directory / "door"


def start_server(fleet: Fleet) -> tuple[subprocess.Popen[str], int]:
    """Starts the server, and returns it with a pidfd for its plugin worker."""
    config = fleet.directory / "server.toml"
    config.write_text(f'[placement]\nplugins = ["{fleet.directory}/ours.py"]\n')
    server = fleet.server("--config", str(config)).popen
    children = [
        child
        for child in psutil.Process(server.pid).children()
        if "rmctl.controllers.plugins.worker" in child.cmdline()
    ]
    assert len(children) == 1
    return server, pidfd_open(children[0].pid)


def apply_bundle(fleet: Fleet, name: str, pool: str = "default") -> None:
    bundle = SLEEPER.replace("NAME", name).replace("pool: default", f"pool: {pool}")
    result = fleet.rmctl("apply", "-f", "-", stdin=bundle)
    assert result.code == 0, result.err


@contextmanager
def a_hung_plugin(fleet: Fleet) -> Iterator[None]:
    """Applies in the background, because the response waits for the transaction in which the filter hangs."""
    fleet.agent("box")
    assert fleet.rmctl("wait", "node/box").code == 0
    with ThreadPoolExecutor() as pool:
        pool.submit(fleet.rmctl, "apply", "-f", "-", stdin=SLEEPER.replace("NAME", "late"))
        assert fifo_path(fleet).read_text() == "in"
        yield


def wait_for_exit(descriptor: int) -> None:
    """Waits for the process to exit, then closes its pidfd."""
    select.select([descriptor], [], [])
    os.close(descriptor)


def test_a_hung_filter_rejects_its_nodes_while_other_jobs_are_placed(fleet: Fleet) -> None:
    _, child = start_server(fleet)
    assert fleet.rmctl("apply", "-f", "-", stdin=POOL).code == 0
    fleet.agent("box")
    fleet.agent("other", "--pool", "slow")
    assert fleet.rmctl("wait", "node/box", "node/other").code == 0
    apply_bundle(fleet, "stuck", "slow")
    apply_bundle(fleet, "news")
    placed = fleet.rmctl("wait", "bundle/news")
    assert placed.code == 0, placed.err
    stuck = ("bundle/stuck", "job/stuck.primary.main")
    output = until(lambda: fleet.rmctl("get", *stuck, "-o", "json").out, lambda out: REASON in out)
    assert f"no node fits: 1 node is rejected by {REASON}" in output
    assert f"1 node is rejected by {REASON}" in fleet.rmctl("why", "job/stuck.primary.main").out
    wait_for_exit(child)  # the hung worker has been replaced
    assert fleet.rmctl("delete", "bundle/news").code == 0


def test_a_server_with_a_hung_plugin_stops_and_leaves_no_child(fleet: Fleet) -> None:
    server, child = start_server(fleet)
    with a_hung_plugin(fleet):
        server.terminate()
    assert server.wait() == 0
    wait_for_exit(child)


def test_a_server_that_is_killed_leaves_no_child(fleet: Fleet) -> None:
    server, child = start_server(fleet)
    with a_hung_plugin(fleet):
        server.kill()
    wait_for_exit(child)


def test_a_plugin_that_fails_to_load_is_named_and_prevents_startup(fleet: Fleet) -> None:
    path = fleet.directory / "ours.py"
    path.write_text("raise SystemExit(3)")
    config = fleet.directory / "server.toml"
    config.write_text(f'[placement]\nplugins = ["{path}"]\n')
    result = fleet.rmctl("server", "--config", str(config))
    expected = f'rmctl: error: settings.placement.plugins[0]: "{path}": SystemExit: 3\n'
    assert (result.code, result.err) == (2, expected)
