"""A slot's record stays truthful when a write is interrupted, or is read while it is in progress."""

from __future__ import annotations

import os
from pathlib import Path

from rmctl.agent.shim.task_record import DOORBELL_FILE, RECORD_FILE, TaskExit, TaskRecorder, TaskStart, read_record

EXIT = TaskExit(0, None, "exited", "", 0.5, 10)


def record_batch(recorder: TaskRecorder, number: int, count: int) -> None:
    tasks = [{"index": index, "attempt": 1} for index in range(count)]
    recorder.accept({"number": number, "tasks": tasks, "send_outputs": False})
    for _ in tasks:
        recorder.start(TaskStart(1.0, 0))
        recorder.exit(EXIT)


def test_a_partly_overwritten_record_never_mixes_two_batches(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / DOORBELL_FILE)
    recorder, path = TaskRecorder(str(tmp_path)), tmp_path / RECORD_FILE
    record_batch(recorder, 1, 3)
    old = path.read_bytes()
    record_batch(recorder, 2, 0)
    assert read_record(tmp_path)[:4] == (2, [], [], [])
    record_batch(recorder, 2, 3)
    new = path.read_bytes()
    for cut in range(new.index(b"\n") + 1, new.index(b"\0")):
        for rest in (old[cut:], bytes(100)):
            path.write_bytes(new[:cut] + rest)
            record = read_record(tmp_path)
            assert record.number == 2
            assert len(record.starts) + len(record.exits) <= new[:cut].count(b"\n[2")


def test_results_need_no_more_disk_space_than_their_batch_has_reserved(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / DOORBELL_FILE)
    recorder, path = TaskRecorder(str(tmp_path)), tmp_path / RECORD_FILE
    recorder.accept({"number": 10**6, "tasks": [{"index": 1, "attempt": 1}] * 256, "send_outputs": True})
    reserved = path.stat().st_size
    for _ in range(256):
        recorder.start(TaskStart(1798288071.1234567, 10**12))
        recorder.exit(TaskExit(None, 15, "timeLimit", "exceeded its time limit of 1.5s", 1.512345, 10**12))
    recorder.close()
    record = read_record(tmp_path)
    assert (path.stat().st_size, len(record.exits), record.closed) == (reserved, 256, True)
