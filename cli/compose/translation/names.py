"""Derives valid names for bundles, jobs, volumes and secret keys from a compose project's names."""

from __future__ import annotations

import re

from rmctl.resources.names import MAX_LABEL, with_hash


def label(name: str) -> str:
    """Return a DNS label: `My_db` gives `my-db`."""
    return _fit(re.sub(r"[^a-z0-9-]+", "-", name.lower()).strip("-"), name)


def volume_name(name: str) -> str:
    """Return a volume name: `./db/Data_1` gives `db-data_1`."""
    return _fit(re.sub(r"[^a-z0-9_-]+", "-", name.lower()).strip("-_"), name)


def secret_key(name: str) -> str:
    """Return the name itself if it is a valid key, and otherwise a valid key that no other name maps to."""
    key = re.sub(r"[^A-Za-z0-9_.-]+", "-", name).rstrip("-.")
    return _fit(key, name) if key == name else with_hash(key, name)


def _fit(name: str, identity: str) -> str:
    return name if 0 < len(name) <= MAX_LABEL else with_hash(name, identity)
