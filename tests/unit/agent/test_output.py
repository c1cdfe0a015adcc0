"""Output is bounded on disk and in the tail, whatever a job writes, and secrets never reach the disk."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from rmctl.agent.jobs import logs
from rmctl.agent.shim import output
from rmctl.agent.shim.output import TAIL_BYTES, Tail, Writer, mark, read_tail

MIB = 1024 * 1024


def order(folder: Path, *, keep: int = 50 * MIB, secrets: tuple[str, ...] = (), instance: str = "u.1.1") -> dict:
    facts = {"uid": "u", "instance": instance, "attempt": int(instance[-1])}
    return {"folder": str(folder / "logs"), "keep": keep, "secrets": list(secrets), "facts": facts}


def writer(folder: Path, **options: object) -> Writer:
    own = folder / str(options.get("instance", "u.1.1"))
    own.mkdir(exist_ok=True)
    return Writer(str(own), order(folder, **options))


def written(folder: Path, *chunks: bytes, **options: object) -> Path:
    """The folder of the instance."""
    one = writer(folder, **options)
    for chunk in chunks:
        one.write(chunk)
    one.finish()
    return folder / str(options.get("instance", "u.1.1"))


def text(folder: Path, **options: object) -> bytes:
    files = logs.list_files(folder / "logs")
    part = logs.read(files, **options)
    found = part.data
    while not part.at_end:
        part = logs.read(files, position=part.position)
        found += part.data
    return found


def no_room(*_: object) -> int:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_nothing_written_reads_as_nothing(tmp_path: Path):
    assert (read_tail(tmp_path), mark(tmp_path)) == (Tail(b"", truncated=False), (0, 0, 0))


def test_little_is_kept_whole(tmp_path: Path):
    assert read_tail(written(tmp_path, b"a\xff", b"\0b")) == Tail(b"a\xff\0b", truncated=False)


@pytest.mark.parametrize("more", [0, 1, 100])
def test_the_tail_is_the_last_64_kib(tmp_path: Path, more: int):
    data = b"y" * more + b"x" * TAIL_BYTES
    assert read_tail(written(tmp_path, data)) == Tail(b"x" * TAIL_BYTES, truncated=more > 0)


def test_the_tail_goes_over_the_turn_of_the_files(tmp_path: Path):
    tail = read_tail(written(tmp_path, b"a" * MIB, b"b" * 10, keep=4 * MIB))
    assert tail == Tail(b"a" * (TAIL_BYTES - 10) + b"b" * 10, truncated=True)


def test_a_job_keeps_no_more_than_its_limit(tmp_path: Path):
    own = written(tmp_path, *[bytes([n]) * 65536 for n in range(100)], keep=MIB)
    found = logs.list_files(tmp_path / "logs")
    assert sum(file.bytes for file in found) <= MIB
    assert found[-1].number == 25
    assert read_tail(own).data == bytes([99]) * 65536
    assert {path.suffix for path in (tmp_path / "logs").iterdir()} == {".log", ".times"}


@pytest.mark.parametrize("chunk_bytes", [1_001, 65_536, 700_000])
def test_files_rotate_at_the_end_of_a_line(tmp_path: Path, chunk_bytes: int):
    lines = b"".join(b"%d\n" % number for number in range(110_000))
    written(tmp_path, *[lines[at : at + chunk_bytes] for at in range(0, len(lines), chunk_bytes)], keep=MIB)
    contents = [file.path.read_bytes() for file in logs.list_files(tmp_path / "logs")]
    assert [content[-1:] for content in contents] == [b"\n"] * 3
    assert b"".join(contents) == lines


@pytest.mark.parametrize("start", [MIB // 2, 7 * MIB // 8 - 1, 7 * MIB // 8])
def test_a_line_of_an_eighth_of_a_file_is_never_split(tmp_path: Path, start: int):
    line = b"x" * (MIB // 8 - 1) + b"\n"
    written(tmp_path, b"\n" * start, *[line[:70_000], line[70_000:]] * 5, keep=4 * MIB)
    assert [file.path.read_bytes()[-1:] for file in logs.list_files(tmp_path / "logs")] == [b"\n"] * 2


def test_an_endless_line_is_split_at_the_size_limit_of_a_file(tmp_path: Path):
    written(tmp_path, b"first\n", *[b"x" * 100_000] * 6, keep=MIB)
    assert [file.bytes for file in logs.list_files(tmp_path / "logs")] == [MIB // 4, MIB // 4, 600_006 - MIB // 2]


def test_a_mark_changes_when_something_is_written(tmp_path: Path):
    one = writer(tmp_path, keep=4 * MIB)
    marks = [mark(tmp_path / "u.1.1")]
    for _ in range(3):
        one.write(b"x" * MIB)
        marks.append(mark(tmp_path / "u.1.1"))
    assert len(set(marks)) == 4


def test_output_is_read_in_parts_from_the_first_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    lines = b"".join(b"line %d\n" % number for number in range(300_000))
    written(tmp_path, *[lines[at : at + 65536] for at in range(0, len(lines), 65536)], keep=8 * MIB)
    files = logs.list_files(tmp_path / "logs")
    assert len(files) > 1
    parts, position, at_end = [], "", False
    while not at_end:
        part = logs.read(files, position=position)
        assert len(part.data) <= logs.PART_BYTES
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
def test_the_end_of_the_output_is_found(tmp_path: Path, last: dict[str, int], expected: bytes):
    written(tmp_path, b"one\ntwo\nthree")
    assert text(tmp_path, **last) == expected


def test_the_last_lines_are_found_over_several_files(tmp_path: Path):
    written(tmp_path, *[b"x" * 999 + b"\n"] * 3000, keep=4 * MIB)
    assert text(tmp_path, last_lines=1040) == (b"x" * 999 + b"\n") * 1040


def test_output_is_found_by_its_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    clock = [1000.0]
    monkeypatch.setattr(output.time, "time", lambda: clock[0])
    one = writer(tmp_path)
    for second in range(5):
        clock[0] = 1000.0 + second * 10
        one.write(b"%d\n" % second)
    assert text(tmp_path, since=1020.0) == b"2\n3\n4\n"
    assert text(tmp_path, since=1015.0) == b"2\n3\n4\n"
    assert text(tmp_path, since=1010.5) == b"1\n2\n3\n4\n", "times are noted once a second"


def test_a_line_has_the_time_of_its_beginning(tmp_path: Path):
    written(tmp_path, b"one\ntwo\nth", b"ree\nfour", keep=40)
    for file, marks in zip(logs.list_files(tmp_path / "logs"), ("0 1.5\n4 2\n", "0 3\n"), strict=True):
        file.times.write_text(f"{file.times.read_text().splitlines()[0]}\n{marks}")
    lines = [b"1970-01-01T00:00:0" + rest for rest in (b"1Z one\n", b"2Z two\n", b"2Z three\n", b"3Z four")]
    assert text(tmp_path, timestamps=True) == b"".join(lines)
    assert text(tmp_path, timestamps=True, last_bytes=6) == b"e\n" + lines[-1]


def test_times_do_not_make_a_part_too_large(tmp_path: Path):
    written(tmp_path, b"\n" * MIB)
    assert len(logs.read(logs.list_files(tmp_path / "logs"), timestamps=True).data) <= logs.PART_BYTES


def test_each_instance_has_files_of_its_own(tmp_path: Path):
    written(tmp_path, b"first", instance="u.1.1")
    written(tmp_path, b"second", instance="u.1.2")
    files = logs.list_files(tmp_path / "logs")
    assert [(one.instance, one.attempt, one.bytes) for one in logs.by_instance(files)] == [
        ("u.1.1", 1, 5),
        ("u.1.2", 2, 6),
    ]


@pytest.mark.parametrize("at", range(12))
def test_a_secret_never_reaches_the_disk_also_in_two_parts(tmp_path: Path, at: int):
    data = b"a hunter22 b"
    written(tmp_path, data[:at], data[at:], b"\nhunter2", secrets=("hunter22",))
    assert text(tmp_path) == b"a *** b\nhunter2"


def test_output_that_cannot_be_written_is_dropped_and_a_line_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    one = writer(tmp_path)
    one.write(b"before\n")
    with monkeypatch.context() as full:
        full.setattr(output.os, "write", no_room)
        one.write(b"x" * 100)
        one.write(b"x" * 23)
    one.write(b"after\n")
    found = text(tmp_path).splitlines()
    assert (found[0], found[-1]) == (b"before", b"after")
    assert found[1].startswith(b"[rmctl: 123 bytes of output were lost from ")
    assert found[1].endswith(b": No space left on device]")


def test_a_long_log_has_one_marked_gap_and_no_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A job writes 100 MB, with a secret in every tenth line. For a while the disk is full."""
    block = b"".join(b"%05d %s\n" % (n, b"hunter22" if n % 10 == 0 else b"x" * 93) for n in range(10_000))
    one, keep = writer(tmp_path, secrets=("hunter22",)), 50 * MIB
    for number in range(110):
        with monkeypatch.context() as disk:
            if 90 <= number < 95:
                disk.setattr(output.os, "write", no_room)
            one.write(block)
    one.finish()
    files = logs.list_files(tmp_path / "logs")
    kept = b"".join(file.path.read_bytes() for file in files)
    assert keep - 2 * output.FILE_BYTES < len(kept) <= keep
    assert b"hunter22" not in kept
    assert kept.count(b"bytes of output were lost") == 1
    assert kept.endswith(block.replace(b"hunter22", b"***"))


def numbered(begin: int, end: int) -> bytes:
    return b"".join(b"%07d\n" % number for number in range(begin, end))


def test_a_reader_learns_how_much_was_removed_before_it_came(tmp_path: Path):
    """The reader has two parts. Then the job writes more than is kept."""
    one, whole = writer(tmp_path, keep=4 * MIB), numbered(0, 1_000_000)
    one.write(whole[:800_004])
    part = logs.read(logs.list_files(tmp_path / "logs"))
    assert (part.data, part.removed, part.at_end) == (whole[:800_004], 0, True)
    for at in range(800_004, len(whole), 65_001):
        one.write(whole[at : at + 65_001])
    after, removed, files = b"", 0, logs.list_files(tmp_path / "logs")
    while not after or not part.at_end:
        part = logs.read(files, position=part.position)
        removed, after = removed + part.removed, after + part.data
    assert removed > MIB
    assert whole[800_004 + removed :] == after
    assert after[7:8] == b"\n"


def test_output_from_the_first_line_on_says_how_much_of_it_was_removed(tmp_path: Path):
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


def test_a_reader_learns_what_a_full_disk_has_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    one = writer(tmp_path)
    one.write(b"before\nbe")
    with monkeypatch.context() as full:
        full.setattr(output.os, "write", no_room)
        one.write(b"x" * 100)
    one.finish()
    files = logs.list_files(tmp_path / "logs")
    first = logs.read(files)
    assert (first.data, first.removed, first.at_end) == (b"before\nbe", 0, False)
    second = logs.read(files, position=first.position)
    assert second.data.startswith(b"[rmctl: 100 bytes of output were lost from ")
    assert (second.removed, second.at_end) == (101, True)
