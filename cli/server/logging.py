"""Logging setup for the server and the agent: JSON or text on stderr."""

from __future__ import annotations

import asyncio
import errno
import logging
import sys
import time
from collections.abc import Callable, MutableMapping
from typing import Any, Literal

import structlog

from rmctl.cli.output.terminal import safe
from rmctl.resources.seals import without_seals

LogFormat = Literal["auto", "json", "text"]
Level = Literal["debug", "info"]
EXHAUSTION_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
ACCEPT_ERROR_LOG_INTERVAL_SECONDS = 10.0
PREFIX_FIELDS = ("timestamp", "level", "event", "kind", "project", "name")


def configure(log_format: LogFormat = "auto", level: Level = "info") -> None:
    """Configure logging. The `auto` format is text on a terminal and JSON otherwise."""
    plain = log_format == "text" or (log_format == "auto" and sys.stderr.isatty())
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.DEBUG if level == "debug" else logging.INFO),
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            render_text if plain else structlog.processors.JSONRenderer(),
            lambda _logger, _method, line: without_seals(str(line)),
        ],
        logger_factory=structlog.PrintLoggerFactory(file=sys.stderr),
        cache_logger_on_first_use=True,
    )
    logging.basicConfig(level=logging.WARNING, handlers=[LibraryHandler()])


class LibraryHandler(logging.Handler):
    """Routes library warnings and errors through structlog, so that raw tracebacks do not corrupt the JSON log."""

    def emit(self, record: logging.LogRecord) -> None:
        logger = structlog.get_logger(record.name)
        write = logger.error if record.levelno >= logging.ERROR else logger.warning
        write(record.getMessage().strip(), exc_info=record.exc_info)


def render_text(_logger: Any, _method: str, entry: MutableMapping[str, Any]) -> str:
    """Render an entry as `10:31:07 info pass pool/default: outcome settled`, followed by any traceback."""
    time_of_day = str(entry.get("timestamp", ""))[11:19]
    resource = f" {entry['kind']}/{entry['name']}" if "kind" in entry and "name" in entry else ""
    rest = [f"{key} {value}" for key, value in entry.items() if key not in (*PREFIX_FIELDS, "exception")]
    line = f"{time_of_day} {entry.get('level', '')} {entry.get('event', '')}{resource}" + (
        f": {', '.join(rest)}" if rest else ""
    )
    trace = [safe(part) for part in str(entry.get("exception", "")).splitlines()]
    return "\n".join([safe(line), *trace])


class LoopErrorHandler:
    """An event loop exception handler that logs resource exhaustion errors at most once every ten seconds."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._next = float("-inf")
        self._suppressed = 0

    def __call__(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if not isinstance(error, OSError) or error.errno not in EXHAUSTION_ERRNOS:
            loop.default_exception_handler(context)
            return
        self._suppressed += 1
        if self._now() < self._next:
            return
        times, self._suppressed, self._next = self._suppressed, 0, self._now() + ACCEPT_ERROR_LOG_INTERVAL_SECONDS
        structlog.get_logger().error("cannot accept connections", error=str(error.strerror), times=times)
