"""Recovering a container's output after the engine connection drops."""

from __future__ import annotations

import pytest

from rmctl.agent.containers.output import GAP_MARKER, OutputRelay


def lines(begin: int, end: int) -> bytes:
    return b"".join(b"line %d\n" % number for number in range(begin, end))


@pytest.mark.parametrize(
    ("received", "log", "missed"),
    [
        pytest.param(b"", lines(0, 3), lines(0, 3), id="nothing was heard"),
        pytest.param(lines(0, 3), lines(0, 3), b"", id="nothing is new"),
        pytest.param(b"tick\n" * 2000, b"tick\n" * 2002, b"tick\n" * 2, id="equal lines"),
        pytest.param(lines(0, 2000), lines(1000, 4000), lines(2000, 4000), id="cut before the break"),
        pytest.param(lines(0, 2000), lines(3000, 3002), GAP_MARKER + lines(3000, 3002), id="cut during the break"),
        pytest.param(lines(0, 2000), b"", GAP_MARKER, id="emptied"),
    ],
)
def test_missed_output_is_backfilled_from_the_engine_log_once(received: bytes, log: bytes, missed: bytes) -> None:
    written = bytearray()
    relay = OutputRelay(written.extend)
    relay.follow(iter([received]))
    relay.catch_up(lambda _: log)
    relay.catch_up(lambda _: log)
    assert written == received + missed


def test_backfill_falls_back_to_timestamps_if_the_log_is_encoded_differently() -> None:
    """Docker replaces bytes that are not UTF-8."""
    written = bytearray()
    relay = OutputRelay(written.extend)
    relay.follow(iter([b"old \xff\n"]))
    relay.catch_up(lambda since: b"new\n" if since else "old \ufffd\nnew\n".encode())
    assert written == b"old \xff\n" + GAP_MARKER + b"new\n"


@pytest.mark.parametrize("size", [1, 7, 10, 1000])
@pytest.mark.parametrize("begin", [0, 2, 3])
def test_output_in_both_the_log_and_the_stream_is_written_once(begin: int, size: int) -> None:
    written, live = bytearray(), lines(begin, 6)
    relay = OutputRelay(written.extend)
    relay.follow((live[at : at + size] for at in range(0, len(live), size)), relay.catch_up(lambda _: lines(0, 3)))
    assert written == lines(0, 6)
