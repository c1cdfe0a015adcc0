"""Encodes a live MPEG-TS source to HLS with ffmpeg. Usage: encoder.py SOURCE_URL CHANNEL_URL ADDRESS PORT

Every instance cuts at the source's key frames and keeps its timestamps, so their segments are interchangeable. They
also number them alike, because each one adopts the numbers of the instance that is on the air at CHANNEL_URL.
"""

import json
import select
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterator
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.request import urlopen

from rmctl.handover import Handover

SEGMENT_SECONDS = 1  # must equal the source's key frame interval
MIN_SEGMENTS = 3  # a player starts this far behind
MAX_SEGMENTS = 30  # a player catches up after a stall of this length
STALE_SECONDS = 2.5 * SEGMENT_SECONDS
HUNG_SECONDS = 25  # longer than any failover, because restarting ffmpeg leaves a gap
RECONNECT_SECONDS = 3
TOLERANCE_SECONDS = 0.01
WRAP_SECONDS = 2**33 / 90_000  # MPEG-TS timestamps wrap after 26.5 hours

# ffmpeg needs rising timestamps, so this turns a step back into the equivalent step forward.
RISING = "if(N,PREV_OUTPTS+mod(PTS-PREV_OUTPTS,2^33),mod(PTS,2^33))".replace(",", r"\,")
INPUT = "-nostdin -v error -rw_timeout 5000000 -analyzeduration 1200000 -copyts"
OUTPUT = f"""
    -vf 'setpts={RISING}' -fps_mode passthrough -enc_time_base:v 1:90000 -c:a copy -bsf:a 'setts=ts={RISING}'
    -c:v libx264 -preset veryfast -tune zerolatency -force_key_frames source -g 9999 -sc_threshold 0
    -f segment -segment_time 0.001 -segment_list pipe:1 -segment_list_type csv %d.ts
"""


class Segment(NamedTuple):
    timestamp: float
    data: bytes


class Position(NamedTuple):
    """A segment's timestamp in the source, and its media and discontinuity sequence numbers in the playlist."""

    timestamp: float
    number: int
    discontinuity: int


class Channel:
    """The segments since the source's last interruption, and the files that viewers get."""

    def __init__(self) -> None:
        self.segments: deque[bytes] = deque(maxlen=MAX_SEGMENTS)
        self.newest = Position(0.0, 0, 0)
        self.on_air: Position | None = None
        self.files: dict[str, bytes] = {}
        self.fresh_until = 0.0

    def add(self, segment: Segment) -> None:
        number = self.newest.number + 1
        discontinuity = self.newest.discontinuity
        step = seconds_between(self.newest.timestamp, segment.timestamp)
        if not self.segments or abs(step - SEGMENT_SECONDS) > TOLERANCE_SECONDS:
            self.interrupt()
            number = max(number, int(time.time() / SEGMENT_SECONDS))  # keeps rising even if all instances restart
            discontinuity += 1
        self.segments.append(segment.data)
        self.newest = Position(segment.timestamp, number, discontinuity)

    def interrupt(self) -> None:
        """Fail the readiness probe. Viewers keep getting the last playlist."""
        self.segments.clear()
        self.fresh_until = 0.0

    def align(self, other: Position | None) -> None:
        """Adopt another instance's numbers, if it is at about the same point of the source."""
        if other is None:
            return
        ahead = round(seconds_between(other.timestamp, self.newest.timestamp) / SEGMENT_SECONDS)
        if abs(ahead) <= MAX_SEGMENTS:
            self.newest = Position(self.newest.timestamp, other.number + ahead, other.discontinuity)

    def publish(self) -> None:
        first = self.newest.number - len(self.segments) + 1
        files = {f"{number}.ts": data for number, data in enumerate(self.segments, first)}
        playlist = (
            f"#EXTM3U\n#EXT-X-TARGETDURATION:{SEGMENT_SECONDS}\n#EXT-X-MEDIA-SEQUENCE:{first}\n"
            f"#EXT-X-DISCONTINUITY-SEQUENCE:{self.newest.discontinuity}\n"
        )
        playlist += "".join(f"#EXTINF:{SEGMENT_SECONDS},\n{name}\n" for name in files)
        self.files = {**files, "live.m3u8": playlist.encode(), "position": json.dumps(self.newest).encode()}
        self.fresh_until = time.monotonic() + STALE_SECONDS


def main(source_url: str, channel_url: str, address: str, port: str) -> None:
    channel = Channel()
    threading.Thread(target=origin(channel, address, int(port)).serve_forever, daemon=True).start()
    threading.Thread(target=follow, args=(channel, channel_url), daemon=True).start()
    handover = None
    for segment in encode(source_url):
        if segment is None:
            channel.interrupt()
        else:
            channel.add(segment)
        if len(channel.segments) >= MIN_SEGMENTS:
            channel.align(channel.on_air)
            channel.publish()
            handover = handover or take_over(channel)
        if handover is not None:  # right after a segment, a handover has the most time until the next one is due
            handover.checkpoint(json.dumps(channel.newest))


def take_over(channel: Channel) -> Handover:
    """Wait for this instance's turn. ffmpeg keeps encoding meanwhile."""
    handover = Handover()
    if text := handover.start():
        position = Position(*json.loads(text))
        channel.align(position)
        channel.publish()
        print("took over after segment", position.number, flush=True)
    return handover


def encode(source_url: str) -> Iterator[Segment | None]:
    """Yield whole segments, and None when ffmpeg has ended. A lost source is no crash, so this keeps trying."""
    command = ["ffmpeg", *INPUT.split(), "-i", source_url, *shlex.split(OUTPUT)]
    while True:
        with tempfile.TemporaryDirectory(dir=".") as directory:
            yield from run_ffmpeg(command, Path(directory))
        yield None
        time.sleep(RECONNECT_SECONDS)


def run_ffmpeg(command: list[str], directory: Path) -> Iterator[Segment]:
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, bufsize=0) as ffmpeg:
        assert ffmpeg.stdout is not None
        try:
            while select.select([ffmpeg.stdout], [], [], HUNG_SECONDS)[0] and (line := ffmpeg.stdout.readline()):
                name, start, end = line.decode().split(",")
                seconds = float(end) - float(start)
                if abs(seconds - SEGMENT_SECONDS) <= TOLERANCE_SECONDS:
                    yield Segment(float(start), (directory / name).read_bytes())
                elif name != "0.ts":  # ffmpeg does not report the first segment's start
                    print(f"skipped a segment of {seconds:.2f} s; expected {SEGMENT_SECONDS} s", flush=True)
                (directory / name).unlink()
        finally:
            ffmpeg.kill()


def seconds_between(earlier: float, later: float) -> float:
    return (later - earlier + WRAP_SECONDS / 2) % WRAP_SECONDS - WRAP_SECONDS / 2


def follow(channel: Channel, channel_url: str) -> None:
    """Keep reading the position of the instance that is on the air, which may be this one."""
    reported = ""
    while True:
        try:
            with urlopen(f"{channel_url}/position", timeout=2) as response:
                channel.on_air = Position(*json.load(response))
            message = f"following the segment numbers of {channel_url}"
        except (OSError, HTTPException, TypeError, ValueError) as error:
            channel.on_air = None
            message = f"cannot follow the segment numbers of {channel_url}: {error}"
        if message != reported:
            print(message, flush=True)
            reported = message
        time.sleep(SEGMENT_SECONDS / 2)


def origin(channel: Channel, address: str, port: int) -> ThreadingHTTPServer:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            name = self.path.partition("?")[0].removeprefix("/")
            if name == "alive":
                self.respond(200, b"")
            elif name == "position" and time.monotonic() > channel.fresh_until:
                self.respond(404, b"no recent segment: the source is lost, or ffmpeg hangs")
            elif data := channel.files.get(name):
                self.respond(200, data)
            else:
                self.respond(404, b"")

        def respond(self, status: int, body: bytes) -> None:
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Cache-Control", "max-age=60" if status == 200 and ".ts" in self.path else "no-store")
            self.end_headers()
            self.wfile.write(body)

    return ThreadingHTTPServer((address, port), Handler)


if __name__ == "__main__":
    main(*sys.argv[1:])
