"""The server merges the edge nodes' request logs and counts, and says what is missing from them."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from rmctl.api.http.operations.agent_log_reader import NodeOutput
from rmctl.api.http.operations.route_logs import RouteReader
from rmctl.api.http.presenters.requests import request_cells
from rmctl.api.http.route_requests import read_load
from rmctl.api.http.threads import Threads
from rmctl.api.proto import agent_pb2 as wire
from rmctl.controllers.providers.agent_commands import ReadOutput
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Applied, Unknown
from rmctl.store import job_usage, resources
from tests.support.http_serving import serving
from tests.support.request_lines import START, a_line

OUTPUT = {
    "a": a_line(at=1, path="/1") + a_line("blog", at=2, path="/theirs") + a_line(at=4, path="/4"),
    "b": a_line(at=2, path="/2") + b"[NOTICE] reloading\n" + a_line(at=3, path="/3"),
}


def an_unfiltered_agent(node, command, _seconds):
    """It ignores `route_uid`. The node `c` does not respond."""
    if node not in OUTPUT:
        return Unknown("not connected")
    data = OUTPUT[node] if command.instance and not command.position else b""
    instances = [(f"on-{node}", 1, 0.0, 5.0, len(OUTPUT[node]))]
    return Applied("", {"data": data, "removed": 0, "position": "1:9", "atEnd": True, "instances": instances})


@pytest.mark.parametrize(("since", "last_lines", "paths"), [(0, None, "1234"), (0, 3, "234"), (START + 3, None, "34")])
def test_only_the_routes_own_lines_are_merged_by_time_and_sent_once(since, last_lines, paths, store):
    reader = RouteReader(NodeOutput(SimpleNamespace(execute=an_unfiltered_agent, token=str), Threads(store)), "shop")

    async def read():
        proxies = dict.fromkeys("abc", ReadOutput("", "default", "proxy", "uid"))
        return b"".join([chunk async for chunk in reader.read_new(proxies, since, last_lines)]).decode().splitlines()

    *lines, notice = asyncio.run(read())
    assert [line.split()[-1] for line in lines] == [f'"/{path}"' for path in paths]
    assert (notice, asyncio.run(read())) == ("[rmctl: c is not responding; its requests are missing]", [])


def a_report(uid, *, served, failed=0, bucket=0, seconds=60, incomplete=False):
    durations = [(served + failed) * (index == bucket) for index in range(13)]
    counts = wire.RequestCounts(route_uid=uid, by_status_class=[0, served, 0, 0, failed], by_duration=durations)
    requests = wire.Requests(recent=[counts], recent_seconds=seconds, incomplete=incomplete)
    return wire.Usage(requests=requests).SerializeToString()


@pytest.fixture(scope="module")
def store():
    def create(tx):
        edge = resources.create(tx, Ref("edge", "edge"), {"nodes": ""})
        resources.replace_status(tx, edge, updated(edge.status, nodes=("a", "b")))
        resources.create(
            tx, Ref("route", "a.example.com", "default"), {"host": "a.example.com", "bundle": "b", "job": "j"}
        )

    with serving() as server:
        server.store.write(create)
        yield server.store


@pytest.mark.parametrize(
    ("reports", "cells"),
    [
        ({"elsewhere": {"served": 60}}, ("-", "-", "-")),
        ({"a": {"served": 0}, "b": {"served": 0}}, ("0", "-", "-")),
        ({"a": {"served": 90}}, ("1.5+", "0%", "<5ms")),
        ({"a": {"served": 60_000, "failed": 1}, "b": {"served": 10, "seconds": 10}}, ("1001", "<0.1%", "<5ms")),
        ({"a": {"served": 94}, "b": {"served": 0, "failed": 6, "bucket": 8}}, ("1.7", "6%", "<2.5s")),
        ({"a": {"served": 1, "bucket": 12, "incomplete": True}, "b": {"served": 0}}, ("<0.1+", "0%", ">30s")),
    ],
)
def test_the_edge_nodes_counts_are_summed(store, reports, cells):
    def read(tx):
        (route,) = resources.list_all(tx, "route")
        samples = {node: a_report(route.uid, **report) for node, report in reports.items()}
        job_usage.put_samples(tx, {"a": b"", "b": b""} | samples)
        return request_cells(route, read_load(tx))

    assert store.write(read) == cells
