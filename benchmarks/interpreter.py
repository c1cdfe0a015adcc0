"""Process setup for benchmarks."""

from __future__ import annotations

import logging
import os

import structlog

from rmctl.controllers.runtime.environment import tune_interpreter


def configure_like_server() -> None:
    """Configure the interpreter and logging as the server does, but discard the log output."""
    tune_interpreter()
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.JSONRenderer(),
        ],
        logger_factory=structlog.PrintLoggerFactory(file=open(os.devnull, "w")),  # noqa: PTH123, SIM115 - never closed
        cache_logger_on_first_use=True,
    )
