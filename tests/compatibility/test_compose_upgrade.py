"""A routed compose project that 0.7.0 deployed keeps its instances through the upgrade."""

from __future__ import annotations

import json

import pytest

from rmctl.resources.version import VERSION
from tests.compatibility.releases import unpack
from tests.support.container_lan import LAN_PROGRAMS, a_container_lan, request_from, serving
from tests.support.waiting import until

pytestmark = [pytest.mark.needs(*LAN_PROGRAMS, "haproxy", "pebble"), pytest.mark.night, pytest.mark.timeout(600)]
RELEASE = "0.7.0"
HOST = "blog.example.com"
BLOG = f"""\
name: blog
services:
  web:
    {serving("blog", 80)}
    labels: {{rmctl.host: {HOST}, rmctl.port: 80}}
    x-rmctl: {{node: b}}
    deploy: {{replicas: 2, placement: {{max_replicas_per_node: 1}}}}
  db:
    {serving("db", 5432)}
    expose: [5432]
"""


def test_neither_the_upgrade_nor_the_next_apply_restarts_a_job():
    with a_container_lan(PYTHONPATH=str(unpack(RELEASE))) as lan:
        a, b = lan.add_node("a", "edge=yes"), lan.add_node("b")
        lan.apply("edge", "edge", {"nodes": "edge=yes", "acme": lan.start_pebble(**{HOST: a.ip})}, "--wait")
        lan.deploy(BLOG)

        def versions() -> set[str]:
            own = json.loads(lan.ok("version", "-o", "json"))
            return {own["client"], own["server"], *(lan.get(f"node/{name}")["status"]["agentVersion"] for name in "ab")}

        def start_times() -> dict[str, str]:
            until(lambda: lan.fetch(a.ip, HOST)[:2] == (200, "blog\n"))
            assert lan.shell("blog/web", "wget -qO- db:5432") == "db"
            return {job: lan.shell(job, "cut -d ' ' -f 22 /proc/1/stat") for job in lan.statuses()}

        assert versions() == {RELEASE}
        before = start_times()
        assert [ticks.isdecimal() for ticks in before.values()] == [True] * 3
        port = lan.statuses()["blog/web"]["ports"][0].removesuffix("/tcp")

        del lan.environment["PYTHONPATH"]
        lan.serving.popen.terminate()
        lan.serving.popen.wait()
        lan.start_server()
        until(lambda: lan.rmctl("exec", "blog/web", "--", "true").code == 0)
        assert start_times() == before

        for name in "ab":
            lan.stop_agent(name)
            lan.start_agent(name)
        until(versions, lambda seen: seen == {VERSION})
        lan.deploy(BLOG)
        assert start_times() == before
        assert request_from(lan.hub, f"{b.ip}:{port}") == "blog"

        lan.ok("restart", "bundle/blog", "--wait")
        assert start_times() != before
        assert request_from(lan.hub, f"{b.ip}:{port}") == "28"
