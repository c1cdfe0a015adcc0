"""Starts and deletes bursts of jobs on a real server with a PostgreSQL store and fake agents."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import psycopg

from rmctl.controllers.runtime.environment import Threads
from tests.support import postgres
from tests.support.builders import a_bundle, a_job_entry
from tests.support.fake_agents import prepare
from tests.support.fake_workers import Workers
from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

NODES = [f"node-{number}" for number in range(4)]
HEAD = "SELECT coalesce(max(revision), 0) FROM changes"
RUNNING = """SELECT count(*) FROM resources WHERE kind = 'job' AND strpos(status, '"phase":"running"') > 0"""
REMAINING = "SELECT count(*) FROM resources WHERE kind IN ('bundle', 'job')"
DURATION = "SELECT max(at) - min(at) FROM changes WHERE revision > %s AND kind IN ('bundle', 'job')"


class Bursts:
    """Each burst returns the seconds from its first change to its last, which excludes the client's startup."""

    def __init__(self, fleet: Fleet, database: psycopg.Connection) -> None:
        self._fleet = fleet
        self._database = database
        self._manifest = ""

    async def start(self, jobs: int) -> float:
        """Apply one bundle per job in one request, and wait until all jobs are running."""
        spec = a_bundle(a_job_entry(requirements={"requiredCapacity": 0.1}), pool="default")
        items = [
            {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": f"b{number}"}, "spec": spec}
            for number in range(jobs)
        ]
        self._manifest = json.dumps({"kind": "List", "items": items})
        return await asyncio.to_thread(self._run, RUNNING, jobs, "apply")

    async def delete(self) -> float:
        """Delete the bundles of the previous burst, and wait until they and their jobs are gone."""
        return await asyncio.to_thread(self._run, REMAINING, 0, "delete", "--no-wait")

    def _run(self, count: str, expected: int, *command: str) -> float:
        revision = self._value(HEAD)
        result = self._fleet.rmctl(*command, "-f", "-", stdin=self._manifest)
        assert result.code == 0, result.err
        until(lambda: self._value(count) == expected)
        return self._value(DURATION, revision)

    def _value(self, sql: str, *arguments: object) -> float:
        return self._database.execute(sql, arguments).fetchall()[0][0]


@asynccontextmanager
async def bursts(url: str, server_url: str) -> AsyncIterator[Bursts]:
    """`url` leads directly to an empty database, and `server_url` is the server's path to the same database."""
    with a_fleet() as fleet, psycopg.connect(url, autocommit=True) as database:
        with closing(postgres.open_store(url, fleet.directory, Threads())) as store:
            prepare(store, NODES)
        server = await asyncio.to_thread(fleet.server, "--store", server_url)
        assert "ready" in server.line, (fleet.directory / "server.log").read_text()
        workers = Workers(f"unix:{fleet.directory}/agents.sock", dict.fromkeys(NODES, "obeys"), vcpu=1000)
        async with workers.running():
            yield Bursts(fleet, database)
