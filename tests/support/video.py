"""Video whose pictures carry their frame numbers, and a viewer that reads them back from an HLS stream."""

from __future__ import annotations

import json
import re
import subprocess
import threading
import time
from collections import defaultdict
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
AUDIO_TRACKS = 2
AUDIO_RATE = 16_000
AUDIO_PACKET_TICKS = 1024 * 90_000 // AUDIO_RATE
SCENE_CUTS = "eq(mod(n,89),37)"
SPLICES = "lt(mod(n,175),50)"
"""For two of every seven seconds, the regular key frames are missing."""
KEY_FRAMES = f"expr:eq(n,0)+{SCENE_CUTS}+not({SPLICES}+mod(n+3*floor(n/175),{FRAME_RATE}))"
"""A key frame every second, whose phase changes at each splice, and an extra one at each scene cut."""
POLL_SECONDS = 0.1


class Damage(NamedTuple):
    """`repeated` also counts frames that are out of order. `audio` counts lost and repeated packets in all tracks."""

    lost: int = 0
    repeated: int = 0
    audio: int = 0


def source_command(*options: str, is_live: bool = True) -> list[str]:
    """Return a command that writes MPEG-TS with two tones, in which each picture shows its number as binary bars."""
    pace = "-re" if is_live else ""
    tones = [f"sine=f={440 * (track + 1)}:r={AUDIO_RATE}" for track in range(AUDIO_TRACKS)]
    inputs = " ".join(f"{pace} -f lavfi -i {source}" for source in (BARS, *tones))
    maps = " ".join(f"-map {number}" for number in range(1 + AUDIO_TRACKS))
    video = f"-c:v libx264 -preset ultrafast -tune zerolatency -g 9999 -force_key_frames {KEY_FRAMES}"
    command = f"ffmpeg -nostdin -v error {inputs} {maps} {video} -c:a aac -aac_coder fast -b:a 16k -pes_payload_size 0"
    return [*command.split(), *options, "-f", "mpegts", "-"]


def frame_numbers(stream: bytes) -> list[int]:
    filters = f"scale={BITS}:1:flags=area,setpts=N/{FRAME_RATE}/TB"
    command = f"ffmpeg -v error -i - -an -fps_mode passthrough -vf {filters} -pix_fmt gray -f rawvideo -"
    bars = subprocess.run(command.split(), input=stream, capture_output=True, check=True).stdout
    return [sum((bars[at + bit] > 127) << bit for bit in range(BITS)) for at in range(0, len(bars), BITS)]


def audio_timestamps(stream: bytes) -> list[list[int]]:
    """Return the timestamps of each audio track's packets, in ticks."""
    command = "ffprobe -v error -select_streams a -show_entries packet=stream_index,pts -of json -"
    probed = subprocess.run(command.split(), input=stream, capture_output=True, check=True).stdout
    tracks = defaultdict(list)
    for packet in json.loads(probed)["packets"]:
        tracks[packet["stream_index"]].append(packet["pts"])
    return list(tracks.values())


def damage_of(segments: list[bytes]) -> Damage:
    stream = b"".join(segments)
    frames = frame_numbers(stream)
    assert len(frames) > FRAME_RATE * (len(segments) - 1), f"{len(segments)} segments hold only {frames}"
    tracks = audio_timestamps(stream)
    assert len(tracks) == AUDIO_TRACKS
    steps = [later - earlier for earlier, later in pairwise(frames)]
    audio_steps = [(later - earlier) / AUDIO_PACKET_TICKS for track in tracks for earlier, later in pairwise(track)]
    return Damage(
        lost=sum(step - 1 for step in steps if step > 1),
        repeated=sum(1 - step for step in steps if step < 1),
        audio=sum(abs(round(step) - 1) for step in audio_steps),
    )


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
        return damage_of(self.segments)

    def longest_stall_seconds(self) -> float:
        """Return the longest wait for a segment, beyond the second that each one takes."""
        return max(later - earlier for earlier, later in pairwise(self.arrivals)) - 1
