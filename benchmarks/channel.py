"""Counts the frames that a viewer of the example's live channel loses, and prints the table of docs/live-channel.md.

Usage: ./dev bench frames [EVENT=COUNT]...

Requires root and `./dev setup`. Exits 1 if video or audio is lost or repeated.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from tests.support.lan import a_lan
from tests.support.live_channel import LiveChannel
from tests.support.video import Viewer


class Event(NamedTuple):
    title: str
    default_count: int
    play: Callable[[LiveChannel], Viewer]


def _move(strategy: str, channel: LiveChannel) -> Viewer:
    with channel.watched() as viewer:
        channel.move(strategy)
    return viewer


def _held_handover(channel: LiveChannel) -> Viewer:
    text = (channel.directory / "channel.yaml").read_text()
    (channel.directory / "held.yaml").write_text(text.replace(", holdSeconds: 0", ""))
    channel.apply("held.yaml")
    viewer = _move("handover", channel)
    channel.apply()
    return viewer


def _crash(channel: LiveChannel) -> Viewer:
    role = channel.active_role()
    with channel.watched() as viewer:
        channel.crash()
        channel.lan.ok("restart", f"job/news/{role}/encode")  # skips the growing restart delay
    return viewer


def _hang(fault: Callable[[LiveChannel], None], channel: LiveChannel) -> Viewer:
    _start_afresh(channel)
    with channel.watched() as viewer:
        fault(channel)
    return viewer


def _hang_after_switch(channel: LiveChannel) -> Viewer:
    _start_afresh(channel)
    with channel.watched() as viewer:
        channel.lan.ok("switch", "news", "--to", "backup")
        channel.hang_ffmpeg()
    return viewer


def _lose_power(channel: LiveChannel) -> Viewer:
    lan = channel.lan
    _start_afresh(channel)
    with channel.watched() as viewer, channel.failing_over() as job:
        lan.cut(job["node"])
        lan.machines[job["node"]].kill_all()
    lan.heal(job["node"])
    lan.start_agent(job["node"])
    return viewer


def _start_afresh(channel: LiveChannel) -> None:
    """A new bundle has no hold-down from an earlier switch, which would take a minute to pass."""
    channel.lan.ok("delete", "bundle/news", "--wait")
    channel.apply()


EVENTS = {
    "handover": Event("move with `handover`", 10, partial(_move, "handover")),
    "held": Event("the same, without `holdSeconds: 0`", 2, _held_handover),
    "overlap": Event("move with `overlap`", 4, partial(_move, "overlap")),
    "stopThenStart": Event("move with `stopThenStart`, which switches first", 4, partial(_move, "stopThenStart")),
    "crash": Event("the encoder crashes", 10, _crash),
    "hang": Event("the encoder hangs", 2, partial(_hang, LiveChannel.hang)),
    "ffmpeg": Event("its ffmpeg hangs", 2, partial(_hang, LiveChannel.hang_ffmpeg)),
    "again": Event("the same, within a minute of a switch", 1, _hang_after_switch),
    "power": Event("its node loses power", 1, _lose_power),
}


def main(args: list[str]) -> int:
    counts = {} if args else {name: event.default_count for name, event in EVENTS.items()}
    for word in args:
        name, _, count = word.partition("=")
        if name not in EVENTS or not count.isdecimal() or not int(count):
            print(f'frames: "{word}" is not EVENT=COUNT; the events are {", ".join(EVENTS)}', file=sys.stderr)
            return 2
        counts[name] = int(count)
    print("| event | runs | frames lost | repeated | audio faults | median stall | longest stall |")
    print("|---|---|---|---|---|---|---|")
    with a_lan() as lan:
        channel = LiveChannel(lan)
        channel.start_source()
        channel.apply()
        damaged = sum(_measure(channel, EVENTS[name], count) for name, count in counts.items())
    return 1 if damaged else 0


def _measure(channel: LiveChannel, event: Event, count: int) -> int:
    """Print the event's row, and return the number of lost and repeated frames and audio packets."""
    viewers = [event.play(channel) for _ in range(count)]
    damages = [viewer.damage() for viewer in viewers]
    lost = sum(damage.lost for damage in damages)
    repeated = sum(damage.repeated for damage in damages)
    audio = sum(damage.audio for damage in damages)
    stalls = [viewer.longest_stall_seconds() for viewer in viewers]
    times = f"{statistics.median(stalls):.1f} s | {max(stalls):.1f} s"
    print(f"| {event.title} | {count} | {lost} | {repeated} | {audio} | {times} |", flush=True)
    return lost + repeated + audio


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
