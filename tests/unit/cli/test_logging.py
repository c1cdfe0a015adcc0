"""Server logging: the text format, library log records and rate-limited accept errors."""

from __future__ import annotations

import asyncio
import errno
import logging
from typing import Any

import pytest
import structlog

from rmctl.cli.server.logging import ACCEPT_ERROR_LOG_INTERVAL_SECONDS, LibraryHandler, LoopErrorHandler, render_text


def test_the_text_format_has_no_json_or_control_characters() -> None:
    entry: dict[str, Any] = {
        "kind": "pool",
        "project": "",
        "name": "default",
        "outcome": "settled\x1b",
        "event": "pass",
    }
    entry |= {"level": "info", "timestamp": "2026-11-30T10:31:07.514635Z"}
    assert render_text(None, "info", entry) == "10:31:07 info pass pool/default: outcome settled\\x1b"
    entry = {"event": "x", "level": "error", "timestamp": "2026-11-30T10:31:07Z", "exception": "Traceback\n  boom"}
    assert render_text(None, "error", entry).splitlines() == ["10:31:07 error x", "Traceback", "  boom"]


def test_library_log_records_are_forwarded_to_the_server_log() -> None:
    error = ValueError("broken")
    slow = {"msg": "slow %s", "args": ("disk",), "levelno": logging.WARNING}
    failed = {"msg": "Exception in ASGI application\n", "levelno": logging.ERROR, "exc_info": (ValueError, error, None)}
    with structlog.testing.capture_logs() as logged:
        for record in (slow, failed):
            LibraryHandler().handle(logging.makeLogRecord(record))
    assert logged == [
        {"event": "slow disk", "log_level": "warning", "exc_info": None},
        {"event": "Exception in ASGI application", "log_level": "error", "exc_info": (ValueError, error, None)},
    ]


def test_out_of_file_descriptor_errors_are_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [100.0]
    faults = LoopErrorHandler(lambda: now[0])
    loop = asyncio.new_event_loop()
    others: list[dict[str, Any]] = []
    monkeypatch.setattr(loop, "default_exception_handler", others.append)
    full = {"message": "accept", "exception": OSError(errno.EMFILE, "Too many open files")}
    with structlog.testing.capture_logs() as logged:
        for _ in range(1000):
            faults(loop, full)
        now[0] += ACCEPT_ERROR_LOG_INTERVAL_SECONDS
        faults(loop, full)
        faults(loop, {"message": "other"})
    loop.close()
    assert [entry["times"] for entry in logged] == [1, 1000]
    assert others == [{"message": "other"}]
