"""Disables logging, because thousands of reconciles per second would bury a test's failure message."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import structlog

from tests.simulation.quiet import log_nothing


@pytest.fixture(autouse=True)
def _no_logs() -> Iterator[None]:
    before = structlog.get_config()
    log_nothing()
    yield
    structlog.configure(**before)
