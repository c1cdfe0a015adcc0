"""Real proxies that have lost their agent never pass a request to another project's job."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import a_document
from tests.support.lan import a_lan
from tests.support.traffic_scenarios import HOST, OWN
from tests.support.waiting import until

pytestmark = [
    pytest.mark.needs("root", "ip", "haproxy", "nginx", "nginx-stream"),
    pytest.mark.night,
    pytest.mark.timeout(900),
]
INTRANET = "job/intranet/primary/web"


def a_site(text, port, **entry):
    job = a_job_entry(
        command=["/usr/bin/python3", "-m", "http.server", str(port)],
        files={"index.html": {"text": text}},
        node="c",
        readiness={"tcp": port, "periodSeconds": 0.5},
        requirements={"requiredCapacity": 0.1, "requiredHostPorts": [f"{port}/tcp"]},
        **entry,
    )
    return a_bundle(job, pool="default")


def responders(lan, edge):
    """Return who responds through the host and through the port."""
    status, by_host, _ = lan.fetch(edge, HOST, 20, "/shop/")
    try:
        with closing(lan.connect(f"{edge}:7000")) as connection:
            connection.request("GET", "/")
            by_port = connection.getresponse().read().decode()
    except OSError:
        by_port = None
    return by_host if status == 200 else None, by_port


def test_a_stale_edge_node_keeps_its_backends_port_from_other_bundles():
    settings = {"path": "/shop", "stripPrefix": True, "allowFrom": ["10.77.0.0/24"], "responseHeaders": {"A": "${b}"}}
    routes = [OWN | settings, {"listen": "7000/tcp"}]
    with a_lan() as lan:
        stale, healthy = (lan.join(name, "edge=yes").ip for name in "ab")
        lan.join("c")
        lan.apply("edge", "edge", {"nodes": "edge=yes"})
        lan.set_certificate("lan", HOST)
        lan.apply("bundle", "shop", a_site("shop", 8101, routes=routes), "--wait")
        until(lambda: responders(lan, stale), ("shop", "shop").__eq__)

        lan.stop_agent("a")
        lan.apply("bundle", "shop", a_site("moved", 8200, routes=routes), "--wait")
        intranet = a_document("bundle", "intranet", a_site("intranet", 8101), project="hr")
        waited = lan.rmctl("apply", "-n", "hr", "-f", "-", "--wait", "--timeout=10s", stdin=json.dumps(intranet))
        assert responders(lan, stale) == (None, None)
        assert "is waiting for port 8101/tcp on c, to which edge node a may still send" in waited.err
        until(lambda: responders(lan, healthy), ("moved", "moved").__eq__)
        until(lambda: lan.ok("get", "routes"), lambda table: table.count("StaleEdge") == 2)

        lan.start_agent("a")
        lan.ok("wait", "-n", "hr", INTRANET, "--timeout=90s")
        assert responders(lan, stale) == ("moved", "moved")
