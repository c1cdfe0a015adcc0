"""Video whose pictures carry their frame numbers, and a viewer that reads them back from an HLS stream."""

from __future__ import annotations

import re
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from itertools import pairwise
from typing import NamedTuple

from tests.architecture.tree import ROOT
from tests.support.waiting import until

EXAMPLE = ROOT / "examples" / "15-live-channel"
FRAME_RATE = 25
BITS = 20
BARS = (
    f"color=s={BITS}x2:r={FRAME_RATE},geq=lum='255*mod(floor(N/pow(2,X)),2)':cb=128:cr=128,scale=160:16:flags=neighbor"
)
POLL_SECONDS = 0.1


class Damage(NamedTuple):
    """`repeated` also counts frames that are out of order."""

    lost: int = 0
    repeated: int = 0


def source_command(*options: str, is_live: bool = True) -> list[str]:
    """Return a command that writes MPEG-TS with a tone, in which each picture shows its number as binary bars."""
    pace = "-re" if is_live else ""
    inputs = f"ffmpeg -nostdin -v error {pace} -f lavfi -i {BARS} {pace} -f lavfi -i sine=r=16000"
    codecs = f"-c:v libx264 -preset ultrafast -tune zerolatency -g {FRAME_RATE} -c:a mp2 -b:a 8k -pes_payload_size 0"
    return [*inputs.split(), *codecs.split(), *options, "-f", "mpegts", "-"]


def frame_numbers(stream: bytes) -> list[int]:
    filters = f"scale={BITS}:1:flags=area,setpts=N/{FRAME_RATE}/TB"
    command = f"ffmpeg -v error -i - -an -fps_mode passthrough -vf {filters} -pix_fmt gray -f rawvideo -"
    bars = subprocess.run(command.split(), input=stream, capture_output=True, check=True).stdout
    return [sum((bars[at + bit] > 127) << bit for bit in range(BITS)) for at in range(0, len(bars), BITS)]


def damage_of(frames: list[int]) -> Damage:
    steps = [later - earlier for earlier, later in pairwise(frames)]
    return Damage(sum(step - 1 for step in steps if step > 1), sum(1 - step for step in steps if step < 1))


class Viewer:
    """Fetches each media sequence number once and in order, as a player does. `get` raises OSError on failure."""

    def __init__(self, get: Callable[[str], bytes]) -> None:
        self._get = get
        self._last: int | None = None
        self.segments: list[bytes] = []
        self.arrivals: list[float] = []

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(POLL_SECONDS):
            with suppress(OSError, HTTPException):
                self._poll()

    def _poll(self) -> None:
        playlist = self._get("live.m3u8").decode()
        first = int(re.findall(r"#EXT-X-MEDIA-SEQUENCE:(\d+)", playlist)[0])
        listed = list(enumerate(re.findall(r"^[^#\n].*", playlist, re.MULTILINE), first))
        for number, name in listed[-1:] if self._last is None else listed:
            if self._last is None or number > self._last:
                self.segments.append(self._get(name))
                self.arrivals.append(time.monotonic())
                self._last = number

    def watch(self, segments: int) -> None:
        total = len(self.segments) + segments
        until(lambda: len(self.segments), lambda count: count >= total)

    def damage(self) -> Damage:
        frames = frame_numbers(b"".join(self.segments))
        assert len(frames) == FRAME_RATE * len(self.segments), f"{len(self.segments)} segments hold {frames}"
        return damage_of(frames)

    def longest_stall_seconds(self) -> float:
        """Return the longest wait for a segment, beyond the second that each one takes."""
        return max(later - earlier for earlier, later in pairwise(self.arrivals)) - 1
