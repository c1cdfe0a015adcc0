"""The guide's live channel on three machines: a handover, and then the active replica's node loses power."""

from __future__ import annotations

import ctypes
import shlex
import threading
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.journeys import MARKS, Journey, a_journey
from tests.support.lan import CLONE_NEWNET
from tests.support.live_channel import HOST, fetch
from tests.support.traffic_clients import in_background
from tests.support.video import Damage, Viewer, source_command
from tests.support.waiting import until

pytestmark = [*MARKS, pytest.mark.needs("ffmpeg", "haproxy", "nginx")]
GUIDE = "live-channel.md"
EDGE = "203.0.113.1"
LAPTOP = "203.0.113.254"


def test_a_viewer_misses_no_frame_in_a_handover_or_a_power_loss() -> None:
    with a_journey("a", "b", "c") as journey:
        laptop = journey.site["laptop"]
        for name in "abc":
            journey.site[name].ok("root", f"echo {EDGE} {HOST} >>/etc/hosts")
        laptop.ok("ops", "cp -r /srv/checkout/examples .")
        relay = f"python3 /home/ops/examples/15-live-channel/relay.py {LAPTOP} 5000"
        laptop.ok("root", f"systemd-run {relay} {shlex.join(source_command())}")
        journey.follow(GUIDE, "Run it on your own machines", {"10.0.0.5": LAPTOP})
        viewer = Viewer(get)

        def watch_from_the_laptop(stop: threading.Event) -> None:
            with Path(f"/proc/{laptop.pid}/ns/net").open() as network:
                assert ctypes.CDLL(None).setns(network.fileno(), CLONE_NEWNET) == 0
            viewer.run(stop)

        with in_background(watch_from_the_laptop):
            viewer.watch(3)
            role = read(journey, "bundle/news", "active.role")
            job = f"job/news/{role}/encode"
            journey.run(f"rmctl migrate {job}")
            if read(journey, job, "node") == "a":  # the only server and edge
                journey.run(f"rmctl migrate {job}")
            assert "took over after segment" in journey.run(f"rmctl logs {job}").out
            assert read(journey, "bundle/news", "active.role") == role
            node = read(journey, job, "node")
            journey.site.power_off(node)
            viewer.watch(20)
            assert read(journey, "bundle/news", "active.role") != role
            assert f"node/{node}" in journey.run("rmctl get resources --problems || true").out
            viewer.watch(40)
            until(lambda: read(journey, job, "node"), lambda name: name not in (node, ""))
            journey.run("rmctl wait bundle/news")
        print(f"{len(viewer.segments)} segments; the longest stall was {viewer.longest_stall_seconds():.1f} s")
        assert viewer.damage() == Damage(lost=0, repeated=0)


def read(journey: Journey, resource: str, field: str) -> str:
    return journey.run(f"rmctl get {resource} -o jsonpath={{.status.{field}}}").out.strip()


def get(name: str) -> bytes:
    return fetch(HTTPConnection(EDGE, timeout=2), name)
