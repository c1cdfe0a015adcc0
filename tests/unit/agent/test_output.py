"""Job output is bounded on disk and in the tail, and secrets are never written to disk."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from rmctl.agent.logs import reading as logs
from rmctl.agent.shim import output
from rmctl.agent.shim.output import TAIL_BYTES, Tail, Writer, change_marker, read_tail

MIB = 1024 * 1024


def output_settings(
    directory: Path, *, keep: int = 50 * MIB, secrets: tuple[str, ...] = (), instance: str = "u.1.1"
) -> dict:
    facts = {"uid": "u", "instance": instance, "attempt": int(instance[-1])}
    return {"folder": str(directory / "logs"), "keep": keep, "secrets": list(secrets), "facts": facts}


def writer(directory: Path, **options: object) -> Writer:
    instance_dir = directory / str(options.get("instance", "u.1.1"))
    instance_dir.mkdir(exist_ok=True)
    return Writer(str(instance_dir), output_settings(directory, **options))


def written(directory: Path, *chunks: bytes, **options: object) -> Path:
    """Write the chunks, and return the instance's directory."""
    log_writer = writer(directory, **options)
    for chunk in chunks:
        log_writer.write(chunk)
    log_writer.finish()
    return directory / str(options.get("instance", "u.1.1"))


def text(directory: Path, **options: object) -> bytes:
    files = logs.list_files(directory / "logs")
    part = logs.read(files, **options)
    data = part.data
    while not part.at_end:
        part = logs.read(files, position=part.position)
        data += part.data
    return data


def raise_enospc(*_: object) -> int:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_the_tail_is_empty_without_output(tmp_path: Path):
    assert (read_tail(tmp_path), change_marker(tmp_path)) == (Tail(b"", truncated=False), (0, 0, 0))


def test_short_output_is_not_truncated(tmp_path: Path):
    assert read_tail(written(tmp_path, b"a\xff", b"\0b")) == Tail(b"a\xff\0b", truncated=False)


@pytest.mark.parametrize("more", [0, 1, 100])
def test_the_tail_is_the_last_64_kib(tmp_path: Path, more: int):
    data = b"y" * more + b"x" * TAIL_BYTES
    assert read_tail(written(tmp_path, data)) == Tail(b"x" * TAIL_BYTES, truncated=more > 0)


def test_the_tail_spans_a_file_rotation(tmp_path: Path):
    tail = read_tail(written(tmp_path, b"a" * MIB, b"b" * 10, keep=4 * MIB))
    assert tail == Tail(b"a" * (TAIL_BYTES - 10) + b"b" * 10, truncated=True)


def test_retained_output_does_not_exceed_the_jobs_limit(tmp_path: Path):
    instance_dir = written(tmp_path, *[bytes([n]) * 65536 for n in range(100)], keep=MIB)
    files = logs.list_files(tmp_path / "logs")
    assert sum(file.bytes for file in files) <= MIB
    assert files[-1].number == 25
    assert read_tail(instance_dir).data == bytes([99]) * 65536
    assert {path.suffix for path in (tmp_path / "logs").iterdir()} == {".log", ".times"}


@pytest.mark.parametrize("chunk_bytes", [1_001, 65_536, 700_000])
def test_files_rotate_at_the_end_of_a_line(tmp_path: Path, chunk_bytes: int):
    lines = b"".join(b"%d\n" % number for number in range(110_000))
    written(tmp_path, *[lines[at : at + chunk_bytes] for at in range(0, len(lines), chunk_bytes)], keep=MIB)
    contents = [file.path.read_bytes() for file in logs.list_files(tmp_path / "logs")]
    assert [content[-1:] for content in contents] == [b"\n"] * 3
    assert b"".join(contents) == lines


@pytest.mark.parametrize("start", [MIB // 2, 7 * MIB // 8 - 1, 7 * MIB // 8])
def test_a_line_up_to_an_eighth_of_the_file_size_is_never_split(tmp_path: Path, start: int):
    line = b"x" * (MIB // 8 - 1) + b"\n"
    written(tmp_path, b"\n" * start, *[line[:70_000], line[70_000:]] * 5, keep=4 * MIB)
    assert [file.path.read_bytes()[-1:] for file in logs.list_files(tmp_path / "logs")] == [b"\n"] * 2


def test_an_unterminated_line_is_split_at_the_file_size_limit(tmp_path: Path):
    written(tmp_path, b"first\n", *[b"x" * 100_000] * 6, keep=MIB)
    assert [file.bytes for file in logs.list_files(tmp_path / "logs")] == [MIB // 4, MIB // 4, 600_006 - MIB // 2]


def test_a_mark_changes_when_something_is_written(tmp_path: Path):
    log_writer = writer(tmp_path, keep=4 * MIB)
    marks = [change_marker(tmp_path / "u.1.1")]
    for _ in range(3):
        log_writer.write(b"x" * MIB)
        marks.append(change_marker(tmp_path / "u.1.1"))
    assert len(set(marks)) == 4


def test_output_is_read_in_chunks_from_the_beginning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    lines = b"".join(b"line %d\n" % number for number in range(300_000))
    written(tmp_path, *[lines[at : at + 65536] for at in range(0, len(lines), 65536)], keep=8 * MIB)
    files = logs.list_files(tmp_path / "logs")
    assert len(files) > 1
    parts, position, at_end = [], "", False
    while not at_end:
        part = logs.read(files, position=position)
        assert len(part.data) <= logs.MAX_CHUNK_BYTES
        parts.append(part.data)
        position, at_end = part.position, part.at_end
    assert b"".join(parts) == lines


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        ({"last_lines": 0}, b""),
        ({"last_lines": 1}, b"three"),
        ({"last_lines": 2}, b"two\nthree"),
        ({"last_lines": 9}, b"one\ntwo\nthree"),
        ({"last_bytes": 3}, b"ree"),
        ({"last_bytes": 99}, b"one\ntwo\nthree"),
    ],
)
def test_the_last_lines_or_bytes_can_be_read(tmp_path: Path, last: dict[str, int], expected: bytes):
    written(tmp_path, b"one\ntwo\nthree")
    assert text(tmp_path, **last) == expected


def test_the_last_lines_can_span_several_files(tmp_path: Path):
    written(tmp_path, *[b"x" * 999 + b"\n"] * 3000, keep=4 * MIB)
    assert text(tmp_path, last_lines=1040) == (b"x" * 999 + b"\n") * 1040


def test_output_can_be_read_since_a_timestamp(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    clock = [1000.0]
    monkeypatch.setattr(output.time, "time", lambda: clock[0])
    log_writer = writer(tmp_path)
    for second in range(5):
        clock[0] = 1000.0 + second * 10
        log_writer.write(b"%d\n" % second)
    assert text(tmp_path, since=1020.0) == b"2\n3\n4\n"
    assert text(tmp_path, since=1015.0) == b"2\n3\n4\n"
    assert text(tmp_path, since=1010.5) == b"1\n2\n3\n4\n", "timestamps are recorded once per second"


def test_a_line_has_the_timestamp_of_its_first_byte(tmp_path: Path):
    written(tmp_path, b"one\ntwo\nth", b"ree\nfour", keep=40)
    for file, marks in zip(logs.list_files(tmp_path / "logs"), ("0 1.5\n4 2\n", "0 3\n"), strict=True):
        file.times.write_text(f"{file.times.read_text().splitlines()[0]}\n{marks}")
    lines = [
        b"1970-01-01T00:00:0" + rest for rest in (b"1.500Z one\n", b"2.000Z two\n", b"2.000Z three\n", b"3.000Z four")
    ]
    assert text(tmp_path, timestamps=True) == b"".join(lines)
    assert text(tmp_path, timestamps=True, last_bytes=6) == b"e\n" + lines[-1]


def test_timestamps_count_toward_the_chunk_size_limit(tmp_path: Path):
    written(tmp_path, b"\n" * MIB)
    assert len(logs.read(logs.list_files(tmp_path / "logs"), timestamps=True).data) <= logs.MAX_CHUNK_BYTES


def test_each_instance_has_its_own_files(tmp_path: Path):
    written(tmp_path, b"first", instance="u.1.1")
    written(tmp_path, b"second", instance="u.1.2")
    files = logs.list_files(tmp_path / "logs")
    assert [(log.instance, log.attempt, log.bytes) for log in logs.by_instance(files)] == [
        ("u.1.1", 1, 5),
        ("u.1.2", 2, 6),
    ]


@pytest.mark.parametrize("at", range(12))
def test_a_secret_split_across_writes_is_masked(tmp_path: Path, at: int):
    data = b"a hunter22 b"
    written(tmp_path, data[:at], data[at:], b"\nhunter2", secrets=("hunter22",))
    assert text(tmp_path) == b"a *** b\nhunter2"


def test_unwritable_output_is_replaced_by_a_gap_marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    log_writer = writer(tmp_path)
    log_writer.write(b"before\n")
    with monkeypatch.context() as full:
        full.setattr(output.os, "write", raise_enospc)
        log_writer.write(b"x" * 100)
        log_writer.write(b"x" * 23)
    log_writer.write(b"after\n")
    lines = text(tmp_path).splitlines()
    assert (lines[0], lines[-1]) == (b"before", b"after")
    assert lines[1].startswith(b"[rmctl: 123 bytes of output were lost from ")
    assert lines[1].endswith(b": No space left on device]")


def test_a_long_log_has_one_marked_gap_and_no_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A job writes 100 MB with a secret on every tenth line, and the disk is full for part of that time."""
    block = b"".join(b"%05d %s\n" % (n, b"hunter22" if n % 10 == 0 else b"x" * 93) for n in range(10_000))
    log_writer, keep = writer(tmp_path, secrets=("hunter22",)), 50 * MIB
    for number in range(110):
        with monkeypatch.context() as disk:
            if 90 <= number < 95:
                disk.setattr(output.os, "write", raise_enospc)
            log_writer.write(block)
    log_writer.finish()
    files = logs.list_files(tmp_path / "logs")
    retained = b"".join(file.path.read_bytes() for file in files)
    assert keep - 2 * output.MAX_FILE_BYTES < len(retained) <= keep
    assert b"hunter22" not in retained
    assert retained.count(b"bytes of output were lost") == 1
    assert retained.endswith(block.replace(b"hunter22", b"***"))


def numbered(begin: int, end: int) -> bytes:
    return b"".join(b"%07d\n" % number for number in range(begin, end))


def test_a_read_reports_the_bytes_removed_since_the_previous_read(tmp_path: Path):
    """Between two reads, the job writes more than the retention limit."""
    log_writer, whole = writer(tmp_path, keep=4 * MIB), numbered(0, 1_000_000)
    log_writer.write(whole[:800_004])
    part = logs.read(logs.list_files(tmp_path / "logs"))
    assert (part.data, part.removed, part.at_end) == (whole[:800_004], 0, True)
    for at in range(800_004, len(whole), 65_001):
        log_writer.write(whole[at : at + 65_001])
    after, removed, files = b"", 0, logs.list_files(tmp_path / "logs")
    while not after or not part.at_end:
        part = logs.read(files, position=part.position)
        removed, after = removed + part.removed, after + part.data
    assert removed > MIB
    assert whole[800_004 + removed :] == after
    assert after[7:8] == b"\n"


def test_a_read_from_the_beginning_reports_the_bytes_removed(tmp_path: Path):
    blocks = [numbered(begin, begin + 8_192) for begin in range(0, 819_200, 8_192)]
    written(tmp_path, *blocks, keep=MIB)
    files = logs.list_files(tmp_path / "logs")
    part = logs.read(files)
    assert b"".join(blocks)[part.removed :].startswith(part.data)
    assert part.removed > 5 * MIB
    assert logs.read(files, last_lines=3).removed == 0
    assert logs.read(files, last_lines=10**6).removed == part.removed
    assert logs.read(files, since=files[0].began - 1).removed == part.removed
    assert logs.read(files, since=files[-1].changed + 1).removed == 0


def test_a_read_reports_the_bytes_lost_to_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    log_writer = writer(tmp_path)
    log_writer.write(b"before\nbe")
    with monkeypatch.context() as full:
        full.setattr(output.os, "write", raise_enospc)
        log_writer.write(b"x" * 100)
    log_writer.finish()
    files = logs.list_files(tmp_path / "logs")
    first = logs.read(files)
    assert (first.data, first.removed, first.at_end) == (b"before\nbe", 0, False)
    second = logs.read(files, position=first.position)
    assert second.data.startswith(b"[rmctl: 100 bytes of output were lost from ")
    assert (second.removed, second.at_end) == (101, True)


@pytest.mark.parametrize(
    ("span", "options", "expected"),
    [
        ((4, 12), {}, b"b-1\nb-2\n"),
        ((4, 12), {"last_lines": 1}, b"b-2\n"),
        ((4, 12), {"last_lines": 9}, b"b-1\nb-2\n"),
        ((4, 12), {"last_bytes": 99}, b"b-1\nb-2\n"),
        ((4, 4), {}, b""),
        ((8, None), {}, b"b-2\nc-1\n"),
    ],
)
@pytest.mark.parametrize("keep", [MIB, 32], ids=["one file", "two files"])
def test_a_span_selects_one_tasks_output(tmp_path: Path, keep: int, span: logs.Span, options: dict, expected: bytes):
    written(tmp_path, b"a-1\nb-1\nb-2\nc-1\n", keep=keep)
    chunk = logs.read(logs.list_files(tmp_path / "logs"), span=span, **options)
    assert (chunk.data, chunk.at_end, chunk.removed) == (expected, True, 0)


def test_a_file_number_that_another_instance_is_creating_is_skipped(tmp_path: Path):
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "000001.times").touch()
    written(tmp_path, b"hello\n")
    assert text(tmp_path) == b"hello\n"
