"""The example's live channel with a real ffmpeg and a real edge. `./dev bench frames` times more events."""

from __future__ import annotations

import json
import runpy
import socket
import subprocess
import threading
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx2
import psutil
import pytest
from ruamel.yaml import YAML

from tests.support.lan import a_lan
from tests.support.live_channel import ROLES, LiveChannel
from tests.support.traffic_clients import FLOATING, in_background
from tests.support.video import (
    AUDIO_TRACKS,
    EXAMPLE,
    FRAME_RATE,
    Damage,
    Viewer,
    audio_timestamps,
    damage_of,
    frame_numbers,
    source_command,
)
from tests.support.waiting import until

pytestmark = pytest.mark.needs("ffmpeg")
ON_A_LAN = pytest.mark.needs("root", "ip", "haproxy")
PACKET_BYTES = 188
SECOND_AUDIO_TRACK = (b"\x01\x02", b"\x41\x02")
NTSC_WITH_B_FRAMES = ("-vf", "settb=1/90000,setpts=N*3003", "-r", "30000/1001", "-bf", "2")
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


@ON_A_LAN
@pytest.mark.night
def test_a_viewer_misses_no_frame_when_a_lone_encoder_falls_back_by_handover() -> None:
    """The sibling crashes only once the encoder has the new version, so the encoder is handed over twice."""
    with a_lan() as lan:
        channel = LiveChannel(lan)
        channel.tolerate_load()
        channel.start_source()
        manifest = channel.directory / "channel.yaml"
        bundle = YAML(typ="safe").load(manifest.read_text())
        del bundle["spec"]["resiliencePolicy"], bundle["spec"]["failover"]
        (encode,) = bundle["spec"]["jobs"]

        def release(version: str, script: str) -> int:
            sibling = {"jobName": "titles", "command": ["sh", "-c", script], "after": {"encode": "ready"}}
            bundle["spec"]["jobs"] = [encode | {"env": {"VERSION": version}}, sibling]
            manifest.write_text(json.dumps(bundle))
            return lan.rmctl("apply", "-f", str(manifest), "--wait").code

        assert release("1", "exec sleep 1000") == 0
        viewer = Viewer(channel.get)
        with in_background(viewer.run):
            viewer.watch(2)
            first = channel.job("primary")["pid"]
            assert release("2", "exit 1") == 8
            versions = "encode, news/primary/titles are running generation 1, while generation 2 is wanted"
            until(lambda: lan.rmctl("get", "bundle/news").out, lambda text: versions in text)
            viewer.watch(3)
        pid = channel.job("primary")["pid"]
        assert pid != first
        assert psutil.Process(pid).environ()["VERSION"] == "1"
    assert viewer.damage() == Damage(lost=0, repeated=0)


def recording(start: float, seconds: float, *options: str) -> bytes:
    command = source_command("-t", str(seconds), "-output_ts_offset", str(start), *options, is_live=False)
    return subprocess.run(command, capture_output=True, check=True).stdout


def tail(stream: bytes, skipped: float) -> bytes:
    """Return a stream without the given fraction of its packets, as a client that connects late receives it."""
    return stream[int(skipped * len(stream) / PACKET_BYTES) * PACKET_BYTES :]


@pytest.fixture(scope="module")
def feed() -> bytes:
    return recording(500, 20)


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
    channel.publish()
    return channel


def follow(channel: Any, on_air: Any) -> None:
    channel.align(on_air.position)
    channel.publish()


def playlist_of(channel: Any) -> list[str]:
    return channel.files["live.m3u8"].decode().splitlines()


def listed(channel: Any) -> list[bytes]:
    return [channel.files[line] for line in playlist_of(channel) if not line.startswith("#")]


def test_extra_and_missing_key_frames_cost_no_frame_and_no_audio_track(encode: Any, feed: bytes) -> None:
    channel = channel_of(encode(feed))
    assert damage_of(listed(channel)) == Damage()
    assert [line for line in playlist_of(channel)[5:] if line.startswith("#")] == ["#EXTINF:1.000,"] * 19


@pytest.mark.parametrize("options", [(), NTSC_WITH_B_FRAMES])
def test_a_viewer_can_alternate_between_two_instances(encode: Any, options: tuple[str, ...]) -> None:
    stream = recording(500, 12, *options)
    early = encode(stream)
    late = encode(tail(stream, 0.3))
    pairs = zip(early[-len(late) :], late, strict=True)
    assert len(late) > 4
    assert damage_of([pair[number % 2].data for number, pair in enumerate(pairs)]) == Damage()


def test_the_timestamps_wrap_without_a_gap_and_an_instance_that_starts_later_agrees(encode: Any) -> None:
    stream = recording(encoder.WRAP_SECONDS - 4, 12)
    early = channel_of(encode(stream))
    late = channel_of(encode(tail(stream, 0.4)))
    follow(late, early)
    assert damage_of(listed(early)) == Damage()
    assert "#EXT-X-DISCONTINUITY" not in playlist_of(early)
    assert late.position.timestamp < 12 < early.position.timestamp
    assert late.position.number == early.position.number
    assert frame_numbers(listed(late)[-1]) == frame_numbers(listed(early)[-1])


@pytest.mark.parametrize("resumed_at", [510, 0])
def test_a_gap_or_a_restart_is_a_discontinuity_that_keeps_the_playlist(encode: Any, resumed_at: float) -> None:
    channel = channel_of(encode(recording(500, 4) + recording(resumed_at, 4)))
    playlist = playlist_of(channel)
    assert playlist.count("#EXT-X-DISCONTINUITY") == 1
    before = sum(line.endswith(".ts") for line in playlist[: playlist.index("#EXT-X-DISCONTINUITY")])
    assert frame_numbers(b"".join(listed(channel)[:before]))[:85] == list(range(15, 100))
    assert frame_numbers(b"".join(listed(channel)))[85:160] == list(range(75))
    seconds = sum(float(line.removeprefix("#EXTINF:").rstrip(",")) for line in playlist if "EXTINF" in line)
    assert seconds * FRAME_RATE == pytest.approx(len(frame_numbers(b"".join(listed(channel)))), abs=1.1)


def test_a_splice_that_changes_the_picture_size_costs_no_frame(encode: Any) -> None:
    channel = channel_of(encode(recording(500, 3) + recording(503, 3, "-s", "320x32") + recording(506, 3)))
    assert frame_numbers(b"".join(listed(channel))) == [*range(15, 75), *range(75), *range(65)]
    assert "#EXT-X-DISCONTINUITY" not in playlist_of(channel)


def test_an_instance_waits_for_an_audio_track_that_has_no_data_yet(encode: Any, feed: bytes, capfd: Any) -> None:
    packets = [feed[at : at + PACKET_BYTES] for at in range(0, len(feed), PACKET_BYTES)]
    assert encode(b"".join(packet for packet in packets if packet[1:3] not in SECOND_AUDIO_TRACK)) == []
    assert "Could not find codec parameters for stream 2 (Audio" in capfd.readouterr().err


@pytest.mark.parametrize("before", [("-an",), ("-streamid", "1:401")], ids=["added", "renumbered"])
def test_an_instance_reconnects_when_the_source_gains_an_audio_track(
    before: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The source is a socket, because ffmpeg would read a file's end in advance."""
    monkeypatch.chdir(tmp_path)
    stream = recording(500, 8, *before) + recording(508, 3) * 200

    def serve() -> None:
        with server.accept()[0] as client, suppress(ConnectionError):
            client.sendall(stream)

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        segments = list(takewhile(bool, encoder.encode(f"tcp://127.0.0.1:{server.getsockname()[1]}")))
    assert 0 < len(segments) < 500  # it would otherwise go on for 600 more, without that track


@pytest.mark.parametrize("stream_id", [0xE0, 0xC0], ids=["video", "audio"])
def test_one_damaged_timestamp_leaves_no_lasting_offset(encode: Any, feed: bytes, stream_id: int) -> None:
    damaged = bytearray(feed)
    damaged[feed.index(bytes([0, 0, 1, stream_id]), len(feed) // 2) + 10] ^= 0x40  # a high bit of its timestamp
    segments = encode(bytes(damaged))
    assert frame_numbers(b"".join(segment.data for segment in segments)) == list(range(15, 490))
    assert audio_timestamps(segments[-1].data) == audio_timestamps(encode(feed)[-1].data)


def test_a_small_step_back_at_a_splice_is_no_gap(encode: Any) -> None:
    channel = channel_of(encode(recording(500, 4) + recording(503.9, 4)))
    assert "#EXT-X-DISCONTINUITY" not in playlist_of(channel)
    assert frame_numbers(b"".join(listed(channel)))[:150] == [*range(15, 100), *range(65)]
    assert [len(audio_timestamps(segment)) for segment in listed(channel)] == [AUDIO_TRACKS] * 7


def segments_at(*timestamps: float) -> list[Any]:
    return [encoder.Segment(timestamp, 1.0, str(timestamp).encode()) for timestamp in timestamps]


@pytest.mark.parametrize("lag", [-2, -1, 0, 1, 2])
def test_a_standby_keeps_the_numbers_that_are_on_the_air_across_a_gap(lag: int) -> None:
    segments = segments_at(*range(10), *range(15, 25))
    active = channel_of(segments[: 5 + lag])
    standby = channel_of(segments[1:5])
    for at in range(5, 18):
        for channel, segment in ((active, segments[at + lag]), (standby, segments[at])):
            channel.add(segment)
            follow(channel, active)
        shared = [name for name in standby.files if name.endswith(".ts") and name in active.files]
        assert shared
        assert [standby.files[name] for name in shared] == [active.files[name] for name in shared]
    assert len(listed(standby)) == 17
    assert standby.position.discontinuity == active.position.discontinuity


def test_a_discontinuity_that_leaves_the_playlist_is_counted_in_its_header() -> None:
    playlist = playlist_of(channel_of(segments_at(0, *range(5, 5 + encoder.MAX_SEGMENTS))))
    assert "#EXT-X-DISCONTINUITY-SEQUENCE:1" in playlist
    assert "#EXT-X-DISCONTINUITY" not in playlist


def test_ffmpeg_plays_the_channel_without_a_warning_and_any_origin_may_fetch_it(encode: Any, feed: bytes) -> None:
    channel = channel_of(encode(feed))
    with encoder.origin(channel, "127.0.0.1", 0) as origin:
        threading.Thread(target=origin.serve_forever, args=(0.01,)).start()
        try:
            url = f"http://127.0.0.1:{origin.server_port}"
            headers = [httpx2.get(f"{url}/{name}").headers for name in ("live.m3u8", playlist_of(channel)[-1])]
            command = f"ffmpeg -nostdin -v warning -live_start_index 0 -i {url}/live.m3u8 -map 0 -t 10 -f null -"
            played = subprocess.run(command.split(), capture_output=True, text=True, check=True)
        finally:
            origin.shutdown()
    assert played.stderr == ""
    assert [each["Content-Type"] for each in headers] == ["application/vnd.apple.mpegurl", "video/mp2t"]
    assert [each["Access-Control-Allow-Origin"] for each in headers] == ["*", "*"]


def test_the_viewer_counts_a_missing_and_a_repeated_segment(encode: Any, feed: bytes) -> None:
    first, _, third = (segment.data for segment in encode(feed)[:3])
    damage = damage_of([first, third, third])
    assert (damage.lost, damage.repeated) == (25, 25)
    assert damage.audio in range(60, 65)
