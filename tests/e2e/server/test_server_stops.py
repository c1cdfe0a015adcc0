"""Graceful shutdown: readiness fails immediately, requests are served until work finishes, then listeners close."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import anyio
import httpx2
import pytest

from rmctl.cli.server.composition import Server
from rmctl.cli.server.settings import ServerSettings
from tests.support.fleet import a_fleet


class SelfProbingServer(Server):
    """Probes its own endpoints during shutdown."""

    statuses: list[Any]

    async def finish_work(self) -> None:
        transport = httpx2.AsyncHTTPTransport(uds=str(self.http_socket))
        async with httpx2.AsyncClient(transport=transport, base_url="http://rmctl") as client:
            for path in ("/readyz", "/healthz", "/apis/rmctl/v1/server"):
                self.statuses.append((path, (await client.get(path)).status_code))
            again = await client.post("/apis/rmctl/v1/server/stop")
            self.statuses.append(("stop", again.status_code))
        await super().finish_work()


@pytest.fixture
def directory() -> Iterator[Path]:
    with a_fleet() as fleet:
        yield fleet.directory


@pytest.mark.req("F387", "F389", "F396")
@pytest.mark.anyio
async def test_a_stopping_server_is_not_ready_but_responds_until_its_work_finishes(directory):
    server = SelfProbingServer(ServerSettings(data=str(directory)))
    server.statuses = []
    serving = asyncio.create_task(server.serve())
    transport = httpx2.AsyncHTTPTransport(uds=str(server.http_socket))
    async with httpx2.AsyncClient(transport=transport, base_url="http://rmctl", timeout=30) as client:
        with anyio.fail_after(60):
            while not (server.http_socket.exists() and (await client.get("/readyz")).status_code == 200):
                await anyio.lowlevel.checkpoint()
            async with client.stream("GET", "/apis/rmctl/v1/pools?watch=1&allowWatchBookmarks=1") as watch:
                lines = watch.aiter_lines()
                first = json.loads(await anext(lines))
                await client.post("/apis/rmctl/v1/server/stop")
                last = [json.loads(line)["type"] async for line in lines][-1]
            await serving
    assert (first["type"], last) == ("ADDED", "BOOKMARK")
    assert server.statuses == [("/readyz", 503), ("/healthz", 200), ("/apis/rmctl/v1/server", 200), ("stop", 202)]
    assert not server.http_socket.exists()
    assert not server.agents_socket.exists()


@pytest.mark.req("F390")
def test_a_watch_interrupted_by_a_restart_resumes_from_its_bookmark():
    """No event between the two connections is missed or duplicated."""
    with a_fleet() as fleet:
        first = fleet.server()
        client = httpx2.Client(
            transport=httpx2.HTTPTransport(uds=str(fleet.directory / "rmctl.sock")), base_url="http://rmctl", timeout=60
        )
        manifest = {"apiVersion": "rmctl/v1", "kind": "template", "spec": {"command": ["x"]}}

        def put(name: str) -> None:
            body = {"documents": [{**manifest, "metadata": {"name": name}}]}
            assert client.post("/apis/rmctl/v1/batch", json=body).status_code == 200

        put("before")
        query = {"watch": "1", "allowWatchBookmarks": "1"}
        with client.stream("GET", "/apis/rmctl/v1/templates", params=query) as watch:
            lines = watch.iter_lines()
            seen = [json.loads(next(lines))]
            put("during")
            first.popen.terminate()
            seen += [json.loads(line) for line in lines]
        first.popen.wait()
        assert seen[-1]["type"] == "BOOKMARK"
        fleet.server()
        put("after")
        again = {**query, "resourceVersion": seen[-1]["object"]["metadata"]["resourceVersion"]}
        with client.stream("GET", "/apis/rmctl/v1/templates", params=again) as watch:
            rest = watch.iter_lines()
            while not any(event["object"]["metadata"].get("name") == "after" for event in seen):
                seen.append(json.loads(next(rest)))
        client.close()
    added = [event["object"]["metadata"]["name"] for event in seen if event["type"] == "ADDED"]
    versions = [int(event["object"]["metadata"]["resourceVersion"]) for event in seen]
    assert added == ["before", "during", "after"]
    assert versions == sorted(versions)
