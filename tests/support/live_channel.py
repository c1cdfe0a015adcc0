"""The example's live channel behind an edge, and the events that a viewer should not notice."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import psutil

from tests.support import traffic_scenarios as scenarios
from tests.support.lan import SERVER, Lan
from tests.support.traffic_clients import FLOATING, in_background
from tests.support.video import EXAMPLE, Viewer, source_command
from tests.support.waiting import until

HOST = "tv.example.com"
ROLES = ("primary", "backup")


class LiveChannel:
    """The edge has a node of its own. The source and the viewer are on the hub."""

    def __init__(self, lan: Lan, *, has_feed: bool = False) -> None:
        self.lan = lan
        edge_only = ("--containers-only", "--allow", "edge", "--engine", "unix:/run/none.sock")
        self._edge = lan.join("e", "edge=yes", flags=edge_only)
        lan.apply("edge", "edge", {"nodes": "edge=yes"})
        for name in "abc":
            lan.join(name, addresses=(FLOATING,) if has_feed else ()).run(f"echo {self._edge.ip} {HOST} >> /etc/hosts")
        self.directory = Path(shutil.copytree(EXAMPLE, lan.directory / "channel"))
        for manifest in self.directory.glob("*.yaml"):
            text = manifest.read_text().replace("/opt/rmctl/bin/python", sys.executable)
            manifest.write_text(text.replace("192.0.2.10", FLOATING if has_feed else SERVER))

    def tolerate_load(self) -> None:
        """Keep an overloaded machine from passing for a hung encoder or a dead node."""
        manifest = self.directory / "channel.yaml"
        text = manifest.read_text().replace("periodSeconds:", "failures: 100, periodSeconds:")
        text = text.replace("timeoutSeconds: 1", "timeoutSeconds: 10").replace("AfterSeconds: 30", "AfterSeconds: 300")
        manifest.write_text(text.replace("  jobs:", "  failover: {afterSeconds: 60}\n  jobs:"))

    def start_source(self) -> None:
        """Its timestamps and frame numbers begin at zero every time."""
        relay = (sys.executable, str(EXAMPLE / "relay.py"), SERVER, "5000")
        self.source = self.lan.spawn(self.lan.hub, *relay, *source_command())

    def apply(self, manifest: str = "channel.yaml") -> None:
        self.lan.ok("apply", "-f", str(self.directory / manifest), "--wait")

    def job(self, role: str) -> Any:
        return self.lan.get(f"job/news/{role}/encode")["status"]

    def active_role(self) -> str:
        return scenarios.active(self.lan)["role"]

    def get(self, name: str, address: str = "") -> bytes:
        return fetch(self.lan.connect(address or self._edge.ip, timeout=2), name)

    def await_standby(self) -> None:
        """Wait until both replicas are ready, and the standby has adopted the numbers that are on the air."""
        scenarios.await_standby(self.lan)
        addresses = [f"{self.job(role)['address']}:8410" for role in ROLES]
        until(lambda: self._positions(addresses), lambda positions: len(positions) == 1)

    def _positions(self, addresses: list[str]) -> set[tuple[int, int]]:
        try:
            positions = [json.loads(self.get("position", address)) for address in addresses]
        except OSError:
            return set()
        return {(number - round(timestamp), discontinuity) for timestamp, number, discontinuity in positions}

    @contextmanager
    def watched(self) -> Iterator[Viewer]:
        self.await_standby()
        viewer = Viewer(self.get)
        with in_background(viewer.run):
            viewer.watch(1)
            yield viewer
            viewer.watch(2)

    def move(self, strategy: str) -> str:
        """Move the active encoder, and return its name."""
        job = f"news/{self.active_role()}/encode"
        self.lan.ok("migrate", job, "--strategy", strategy)
        return job

    @contextmanager
    def failing_over(self) -> Iterator[Any]:
        """Yield the active encoder's status, and then wait for a switch."""
        active = scenarios.active(self.lan)
        yield self.job(active["role"])
        scenarios.await_switch(self.lan, active["term"], 0)

    def crash(self) -> None:
        with self.failing_over() as job:
            os.kill(job["pid"], signal.SIGKILL)

    def hang(self) -> None:
        with self.failing_over() as job:
            os.kill(job["pid"], signal.SIGSTOP)

    def hang_ffmpeg(self) -> None:
        with self.failing_over() as job:
            (ffmpeg,) = psutil.Process(job["pid"]).children()
            ffmpeg.suspend()


def fetch(connection: HTTPConnection, name: str) -> bytes:
    with closing(connection):
        connection.request("GET", f"/{name}", headers={"Host": HOST})
        with connection.getresponse() as response:
            if response.status != 200:
                raise OSError(f"{name}: HTTP {response.status}")
            return response.read()
