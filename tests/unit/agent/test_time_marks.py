"""Each line of a log has the time at which it was written, and the marks that record it take bounded space."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from rmctl.agent.logs import reading as logs
from rmctl.agent.shim import output
from rmctl.resources.instants import rfc3339_milliseconds


def write(directory: Path, monkeypatch: pytest.MonkeyPatch, lines: dict[float, bytes]) -> logs.LogFile:
    facts = {"uid": "u", "instance": "u.1.1", "attempt": 1}
    writer = output.Writer(str(directory), {"folder": str(directory), "keep": 2**26, "secrets": [], "facts": facts})
    with monkeypatch.context() as patch:
        for at, line in lines.items():
            patch.setattr(output.time, "time", lambda at=at: at)
            writer.write(line)
    return logs.list_files(directory)[0]


def test_lines_have_their_own_times_wherever_a_read_starts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = {1000 + number / 500: b"line %d\n" % number for number in range(300)}
    files = [write(tmp_path, monkeypatch, lines)]
    stamped = [f"{rfc3339_milliseconds(at)} ".encode() + line for at, line in lines.items()]
    for count in range(len(lines) + 1):
        assert logs.read(files, last_lines=count, timestamps=True).data == b"".join(stamped[len(lines) - count :])


def test_the_marks_of_tiny_writes_take_bounded_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "FREE_MARK_BYTES", 100)
    file = write(tmp_path, monkeypatch, {1000 + number / 500: b".\n" for number in range(400)})
    assert file.times.stat().st_size < 250 + file.bytes // 2


def test_an_older_shims_log_has_whole_seconds_even_if_a_mark_is_torn(tmp_path: Path) -> None:
    header = {"uid": "u", "instance": "u.1.1", "attempt": 1, "began": 1.2}
    (tmp_path / "000001.times").write_text(f"{json.dumps(header)}\n0 1.5\n4 2.4 2.6\n8 3.7\n12 4", encoding="utf-8")
    (tmp_path / "000001.log").write_bytes(b"one\ntwo\nsix\nten\n")
    lines = [b"1970-01-01T00:00:0" + rest for rest in (b"1Z one\n", b"1Z two\n", b"3Z six\n", b"3Z ten\n")]
    assert logs.read(logs.list_files(tmp_path), timestamps=True).data == b"".join(lines)
