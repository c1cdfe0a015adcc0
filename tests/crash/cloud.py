"""A fake cloud that stores its instances in a file, so that they survive a kill."""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Iterator, Mapping
from pathlib import Path

from rmctl.controllers.cloud.provider_requests import CloudInstance, MachineRequest
from rmctl.controllers.providers.machines.cloud import EFFECT_TAG, NODE_TAG, CallFailed, Cloud, has_tags
from rmctl.resources.canonical_json import Document, canonical
from tests.simulation.model.scheduler import Scheduler

REGION = "region-1"
FULL, OPEN = "full", "open"
"""Availability zones. The first has no capacity."""
LATENCY_SECONDS = 0.05
TABLE = """
CREATE TABLE IF NOT EXISTS machines
  (id INTEGER PRIMARY KEY, token TEXT UNIQUE, request TEXT, tags TEXT, at REAL, ended INTEGER DEFAULT 0);
CREATE TABLE IF NOT EXISTS mismatches (token TEXT);
"""


def a_tier(*zones: str) -> Document:
    """Return an elastic tier whose instances are larger than the fixed nodes."""
    return {
        "name": "cloud",
        "kind": "aws",
        "scaleOut": "elastic",
        "region": REGION,
        "zones": list(zones),
        "idleSeconds": 5,
        "placementLeadMs": 0,
        "machine": {"image": "ami-1"},
        "candidateInstanceTypes": [{"instanceType": "m", "totalCapacity": 8, "totalCores": 8, "memoryMiB": 1024}],
    }


class DurableCloud(Cloud):
    """Each call takes effect between two delays, so a kill can land before the effect or before the response."""

    provider = "aws"
    region = REGION

    def __init__(self, path: Path, clock: Scheduler) -> None:
        self._clock = clock
        self._file = sqlite3.connect(path, isolation_level=None)
        self._file.execute("PRAGMA synchronous=OFF")
        self._file.execute("PRAGMA journal_mode=MEMORY")
        self._file.executescript(TABLE)

    def close(self) -> None:
        self._file.close()

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> CloudInstance:
        self._clock.sleep(LATENCY_SECONDS)
        if request.zone == FULL:
            raise CallFailed("NO_CAPACITY", "no capacity")
        sent = canonical([request.model_dump(mode="json"), dict(tags)])
        new = (token, sent, json.dumps(dict(tags)), self._clock.now)
        self._file.execute("INSERT OR IGNORE INTO machines (token, request, tags, at) VALUES (?, ?, ?, ?)", new)
        launched = next(row for row in self._rows() if row[1] == token)
        if launched[2] != sent:
            self._file.execute("INSERT INTO mismatches VALUES (?)", (token,))
        self._clock.sleep(LATENCY_SECONDS)
        return _machine(launched)

    def terminate(self, region: str, machine: str) -> None:
        self._clock.sleep(LATENCY_SECONDS)
        self._file.execute("UPDATE machines SET ended = 1 WHERE id = ?", (int(machine),))
        self._clock.sleep(LATENCY_SECONDS)

    def find(self, region: str, machine: str) -> CloudInstance | None:
        return next(
            (candidate for candidate in self.list_all(region, {}) if candidate.provider_id == f"{region}/{machine}"),
            None,
        )

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[CloudInstance, ...]:
        return tuple(machine for machine in map(_machine, self._rows()) if has_tags(machine.tags, tags))

    def join_tokens(self) -> Iterator[tuple[str, str]]:
        """Yield the node name and join token of each live instance."""
        for row in self._rows():
            if not row[5]:
                yield json.loads(row[3])[NODE_TAG], re.findall(r"RM_JOIN_TOKEN=([^\\]*)", row[2])[0]

    def mismatches(self) -> int:
        """Return how often a launch was retried with a different request."""
        return int(self._file.execute("SELECT count(*) FROM mismatches").fetchone()[0])

    def _rows(self) -> list[tuple[int, str, str, str, float, int]]:
        return self._file.execute("SELECT id, token, request, tags, at, ended FROM machines ORDER BY id").fetchall()


def _machine(row: tuple[int, str, str, str, float, int]) -> CloudInstance:
    number, _, _, tags_json, at, ended = row
    tags = json.loads(tags_json)
    return CloudInstance(
        f"{REGION}/{number}", tags[NODE_TAG], tags[EFFECT_TAG], "ended" if ended else "running", at, tags=tags
    )
