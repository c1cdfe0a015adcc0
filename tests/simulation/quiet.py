"""Disables logging for simulated runs."""

from __future__ import annotations

import logging

import structlog


def log_nothing() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
