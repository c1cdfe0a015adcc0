"""The example's live channel with a real ffmpeg and a real edge. `./dev frames` runs more events, and times them."""

from __future__ import annotations

import runpy
import subprocess
from itertools import takewhile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.lan import a_lan
from tests.support.live_channel import ROLES, LiveChannel
from tests.support.traffic_clients import FLOATING
from tests.support.video import EXAMPLE, Damage, damage_of, frame_numbers, source_command
from tests.support.waiting import until

pytestmark = pytest.mark.needs("ffmpeg")
ON_A_LAN = pytest.mark.needs("root", "ip", "haproxy")
encoder = SimpleNamespace(**runpy.run_path(str(EXAMPLE / "encoder.py")))


@ON_A_LAN
def test_a_viewer_misses_no_frame_in_a_handover_or_a_crash() -> None:
    with a_lan() as lan:
        channel = LiveChannel(lan)
        channel.tolerate_load()
        channel.start_source()
        channel.apply()
        with channel.watched() as viewer:
            job = channel.move("handover")
            until(lambda: lan.ok("logs", job), lambda text: "took over after segment" in text)
            viewer.watch(2)
            channel.await_standby()
            channel.crash()
    assert viewer.damage() == Damage(lost=0, repeated=0)


@ON_A_LAN
@pytest.mark.night
def test_a_lost_source_is_a_problem_but_no_crash_and_the_replicas_agree_again_after_its_return() -> None:
    with a_lan() as lan:
        channel = LiveChannel(lan)
        channel.start_source()
        channel.apply()
        pids = [channel.job(role)["pid"] for role in ROLES]
        with channel.watched() as viewer:
            channel.source.kill()
            for role in ROLES:
                assert "the source is lost" in lan.wait(f"job/news/{role}/encode", "NotReady")
            until(lambda: lan.rmctl("get", "resources", "--problems").out, lambda text: "bundle/news" in text)
            channel.start_source()
            viewer.watch(3)
        assert [channel.job(role)["pid"] for role in ROLES] == pids
        with channel.watched() as viewer:
            channel.crash()
    assert viewer.damage() == Damage(lost=0, repeated=0)


@ON_A_LAN
@pytest.mark.night
@pytest.mark.needs("keepalived", "srt-live-transmit")
def test_a_pushed_srt_feed_reaches_both_replicas() -> None:
    with a_lan() as lan:
        channel = LiveChannel(lan, has_feed=True)
        channel.apply("feed.yaml")
        lan.spawn(lan.hub, "srt-live-transmit", "udp://:4000", f"srt://{FLOATING}:9000")
        lan.spawn(lan.hub, *source_command()[:-1], "udp://127.0.0.1:4000?pkt_size=1316")
        channel.apply()
        with channel.watched() as viewer:
            channel.crash()
        assert viewer.damage() == Damage(lost=0, repeated=0)
        with channel.watched() as viewer:
            lan.ok("switch", "feed", "--to", "backup")
            viewer.watch(5)


def recording(start: float, seconds: float) -> bytes:
    command = source_command("-t", str(seconds), "-output_ts_offset", str(start), is_live=False)
    return subprocess.run(command, capture_output=True, check=True).stdout


@pytest.fixture
def encode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    def segments_of(stream: bytes) -> list[Any]:
        (tmp_path / "source.ts").write_bytes(stream)
        return list(takewhile(bool, encoder.encode(str(tmp_path / "source.ts"))))

    monkeypatch.chdir(tmp_path)
    return segments_of


def channel_of(segments: list[Any]) -> Any:
    channel = encoder.Channel()
    for segment in segments:
        channel.add(segment)
    return channel


def test_the_timestamps_wrap_without_a_gap_and_an_instance_that_starts_later_agrees(encode: Any) -> None:
    stream = recording(encoder.WRAP_SECONDS - 4, 10)
    early = channel_of(encode(stream))
    late = channel_of(encode(stream[len(stream) // 376 * 188 :]))
    late.newest = late.newest._replace(number=7)
    late.align(early.newest)
    assert frame_numbers(b"".join(early.segments)) == list(range(25, 250))
    assert late.newest.timestamp < 10 < early.newest.timestamp
    assert late.newest.number == early.newest.number


def test_restarted_timestamps_are_a_discontinuity_with_rising_numbers(encode: Any) -> None:
    segments = encode(recording(500, 3.5) + recording(0, 3))
    channel = channel_of(segments[:2])
    before = channel.newest
    for segment in segments[2:]:
        channel.add(segment)
    assert frame_numbers(b"".join(channel.segments)) == list(range(75))
    assert channel.newest.discontinuity == before.discontinuity + 1
    assert channel.newest.number >= before.number + 3


def test_the_viewer_counts_a_missing_and_a_repeated_segment(encode: Any) -> None:
    first, _, third = (segment.data for segment in encode(recording(0, 4)))
    assert damage_of(frame_numbers(first + third + third)) == Damage(lost=25, repeated=25)
