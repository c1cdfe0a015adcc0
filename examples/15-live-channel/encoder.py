"""Encodes a live MPEG-TS source to HLS with ffmpeg. Usage: encoder.py SOURCE_URL CHANNEL_URL ADDRESS PORT

Every instance keeps the source's timestamps and cuts at the same ones, so their segments are interchangeable. They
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
from typing import IO, NamedTuple
from urllib.request import urlopen

from rmctl.handover import Handover

SEGMENT_SECONDS = 1  # a whole number; the source's key frames do not matter
MIN_SEGMENTS = 3  # a player starts this far behind
MAX_SEGMENTS = 30  # a player catches up after a stall of this length
FIRST_WHOLE_SEGMENT = 2  # ffmpeg's 0.ts has only the first frame, and its 1.ts the rest of that interval
STALE_SECONDS = 2.5 * SEGMENT_SECONDS
HUNG_SECONDS = 25  # longer than any failover, because restarting ffmpeg leaves a gap
RECONNECT_SECONDS = 3
GAP_SECONDS = 0.25  # players skip a shorter hole by themselves
WRAP_SECONDS = 2**33 / 90_000  # MPEG-TS timestamps wrap after 26.5 hours
SEGMENT_TICKS = 90_000 * SEGMENT_SECONDS
CONTENT_TYPES = {".m3u8": "application/vnd.apple.mpegurl", ".ts": "video/mp2t"}

# ffmpeg needs rising timestamps, so this absorbs a small step back, and turns a large one into the equivalent step
# forward. A jump counts only once the next packet confirms it. The first timestamp becomes 0, because `t` in KEY_FRAMES
# counts from there.
STEP = f"max(1,mod(PTS-PREV_OUTPTS+{SEGMENT_TICKS},2^33)-{SEGMENT_TICKS})"
IS_CONFIRMED = f"lte(mod(PTS-PREV_INPTS+{SEGMENT_TICKS},2^33),2*{SEGMENT_TICKS})"
RISING = f"if(N,PREV_OUTPTS+if({IS_CONFIRMED},{STEP},1),0)".replace(",", r"\,")
INTERVAL = f"floor(mod(round(TIME*90000),2^33)/{SEGMENT_TICKS})"
KEY_FRAMES = f"expr:not(eq({INTERVAL.replace('TIME', 't')},{INTERVAL.replace('TIME', 'prev_forced_t')}))"

# If a splice changes the picture size, `scale` adapts. Rebuilding the filters instead would reset RISING.
INPUT = "-nostdin -v warning -rw_timeout 5000000 -analyzeduration 1200000 -copyts -reinit_filter 0"
FILTERS = "scale=iw:ih,format=yuv420p"
VIDEO = "-c:v libx264 -preset veryfast -tune zerolatency"
TRACKS = "-map 0:v:0 -map 0:a?"
OUTPUT = f"""
    {TRACKS} -vf '{FILTERS},setpts={RISING}' -fps_mode passthrough -enc_time_base:v 1:90000
    {VIDEO} -force_key_frames '{KEY_FRAMES}' -g 9999 -sc_threshold 0
    -c:a copy -bsf:a 'setts=ts={RISING}' -max_interleave_delta 2000000
    -f segment -segment_time 0.001 -segment_format_options mpegts_flags=initial_discontinuity
    -segment_list pipe:1 -segment_list_type csv %d.ts
"""


class Segment(NamedTuple):
    timestamp: float
    seconds: float
    data: bytes


class Position(NamedTuple):
    """A segment's timestamp in the source, and its media and discontinuity sequence numbers in the playlist."""

    timestamp: float
    number: int
    discontinuity: int


class Channel:
    """The recent segments, and the files that viewers get."""

    def __init__(self) -> None:
        self.segments: deque[tuple[Position, Segment]] = deque(maxlen=MAX_SEGMENTS)
        self.since_gap = 0
        self.is_warm = False  # has had time to align since ffmpeg started
        self.position: Position | None = None
        self.on_air: Position | None = None
        self.files: dict[str, bytes] = {}
        self.fresh_until = 0.0

    def add(self, segment: Segment) -> None:
        number = int(time.time() / SEGMENT_SECONDS)  # keeps rising even if all instances restart
        discontinuity = 0
        if self.segments:
            position, previous = self.segments[-1]
            number = position.number + 1
            discontinuity = position.discontinuity
            hole = seconds_between(previous.timestamp + previous.seconds, segment.timestamp)
            if abs(hole) > GAP_SECONDS:
                print(f"discontinuity: the source's timestamps jumped by {hole:.2f} s", flush=True)
                discontinuity += 1
                self.since_gap = 0
        self.segments.append((Position(segment.timestamp, number, discontinuity), segment))
        self.since_gap += 1
        self.is_warm = self.is_warm or self.since_gap >= MIN_SEGMENTS

    def disconnect(self) -> None:
        """Fail the readiness probe. Viewers keep getting the last playlist."""
        self.since_gap = 0
        self.is_warm = False
        self.fresh_until = 0.0

    def align(self, other: Position | None) -> None:
        """Adopt another instance's numbers, if it is at about the same point of the source."""
        if other is None or self.since_gap < MIN_SEGMENTS:  # the other one may not have reached the gap yet
            return
        if any(position == other for position, _ in self.segments):
            return
        newest, _ = self.segments[-1]
        ahead = round(seconds_between(other.timestamp, newest.timestamp) / SEGMENT_SECONDS)
        shift = other.number + ahead - newest.number
        if abs(ahead) > MAX_SEGMENTS or (shift, newest.discontinuity) == (0, other.discontinuity):
            return
        unbroken = list(self.segments)[-self.since_gap :]  # the two disagree about what came before the gap
        self.segments.clear()
        for position, segment in unbroken:
            self.segments.append((Position(position.timestamp, position.number + shift, other.discontinuity), segment))

    def publish(self) -> None:
        previous, _ = self.segments[0]
        files = {}
        lines = [
            "#EXTM3U",
            "#EXT-X-VERSION:3",
            f"#EXT-X-TARGETDURATION:{SEGMENT_SECONDS}",
            f"#EXT-X-MEDIA-SEQUENCE:{previous.number}",
            f"#EXT-X-DISCONTINUITY-SEQUENCE:{previous.discontinuity}",
        ]
        for position, segment in self.segments:
            if position.discontinuity != previous.discontinuity:
                lines.append("#EXT-X-DISCONTINUITY")
            lines += [f"#EXTINF:{segment.seconds:.3f},", f"{position.number}.ts"]
            files[f"{position.number}.ts"] = segment.data
            previous = position
        if self.since_gap >= MIN_SEGMENTS:  # by now, followers have passed the gap too
            self.position = previous
        playlist = "\n".join(lines) + "\n"
        self.files = {**files, "live.m3u8": playlist.encode(), "position": json.dumps(self.position).encode()}
        self.fresh_until = time.monotonic() + STALE_SECONDS


def main(source_url: str, channel_url: str, address: str, port: str) -> None:
    channel = Channel()
    threading.Thread(target=origin(channel, address, int(port)).serve_forever, daemon=True).start()
    threading.Thread(target=follow, args=(channel, channel_url), daemon=True).start()
    handover = None
    for segment in encode(source_url):
        if segment is None:
            channel.disconnect()
        else:
            channel.add(segment)
        if channel.is_warm:
            channel.align(channel.on_air)
            channel.publish()
            handover = handover or take_over(channel)
        if handover is not None:  # right after a segment, a handover has the most time until the next one is due
            handover.checkpoint(json.dumps(channel.position))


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
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0) as ffmpeg:
        assert ffmpeg.stdout is not None
        log = threading.Thread(target=relay_log, args=(ffmpeg,))
        log.start()
        try:
            while select.select([ffmpeg.stdout], [], [], HUNG_SECONDS)[0] and (line := ffmpeg.stdout.readline()):
                name, start, end = line.decode().split(",")
                path = directory / name
                if int(path.stem) >= FIRST_WHOLE_SEGMENT and has_successor(path, ffmpeg.stdout):
                    yield Segment(float(start), float(end) - float(start), path.read_bytes())
                path.unlink()
        finally:
            ffmpeg.kill()
            log.join()


def relay_log(ffmpeg: subprocess.Popen[bytes]) -> None:
    """ffmpeg would ignore a track that appears later, and the channel could be silent, so this makes it start over."""
    for line in ffmpeg.stderr or ():
        print(line.decode(errors="replace"), end="", file=sys.stderr, flush=True)
        if b"New audio stream" in line or b"New video stream" in line:
            ffmpeg.kill()


def has_successor(path: Path, ffmpeg_output: IO[bytes]) -> bool:
    """ffmpeg's last segment is cut short. If only this instance lost the source, another one has all of it."""
    successor = path.with_stem(str(int(path.stem) + 1))
    for _ in range(HUNG_SECONDS * 100):  # ffmpeg is about to create the file, or to exit
        if successor.exists() or select.select([ffmpeg_output], [], [], 0.01)[0]:
            break
    return successor.exists()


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
                self.respond(200, data, CONTENT_TYPES.get(Path(name).suffix, "text/plain"))
            else:
                self.respond(404, b"")

        def respond(self, status: int, body: bytes, content_type: str = "text/plain") -> None:
            self.send_response_only(status)
            self.send_header("Content-Type", content_type)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Cache-Control", "max-age=60" if content_type == CONTENT_TYPES[".ts"] else "no-store")
            self.send_header("Access-Control-Allow-Origin", "*")
            self.end_headers()
            self.wfile.write(body)

    return ThreadingHTTPServer((address, port), Handler)


if __name__ == "__main__":
    main(*sys.argv[1:])
