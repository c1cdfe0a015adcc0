"""Every test of the store runs on both databases."""

from __future__ import annotations

from tests.fixtures.stores import store_on_each_database  # noqa: F401
