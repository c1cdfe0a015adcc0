"""Compares a route, including its request log, with a plain HAProxy; `throughput=N` sets the rounds."""

from __future__ import annotations

import re
import shutil
import statistics
from collections.abc import Iterator
from typing import NamedTuple

import psutil

from benchmarks.results import BenchmarkResult
from tests.support.builders import a_bundle, a_job_entry
from tests.support.lan import Lan, Machine, a_certificate, a_lan
from tests.support.traffic_scenarios import HOST, OWN
from tests.support.waiting import until

GOAL = 0.8
SECONDS_PER_RUN = 3
BACKEND = """\
daemon off; pid nginx.pid; events {}
http { access_log off; keepalive_requests 1000000; server { listen 8101; return 200 ok; } }
"""
PLAIN = """\
defaults
    mode http
    timeout connect 2s
    timeout client 1m
    timeout server 1m
listen site
    bind :8443 ssl crt {pem}
    option forwardfor
    server backend {ip}:8101
"""


class ThroughputRun(NamedTuple):
    per_second: float
    cpu_microseconds: float


def measure(rounds: int = 5) -> Iterator[BenchmarkResult]:
    if not shutil.which("wrk"):
        raise SystemExit("bench throughput: requires root, `./dev setup` and `apt install wrk`")
    with a_lan() as lan:
        edge = lan.join("a", "edge=yes")
        routed, plain = _start_route(lan), _start_plain(lan, edge)
        lan.hub.run(f"echo {edge.ip} {HOST} >> /etc/hosts")
        runs = [(_run(lan, 443, routed), _run(lan, 8443, plain)) for _ in range(rounds)]
        assert lan.ok("logs", f"route/{HOST}", "--tail", "1")
    route, base = (ThroughputRun(*map(statistics.median, zip(*side, strict=True))) for side in zip(*runs, strict=True))
    ratio = route.per_second / base.per_second
    text = f"{ratio:.2f} × plain HAProxy ({route.per_second:,.0f} and {base.per_second:,.0f} per second)"
    yield BenchmarkResult("requests through a route", text, f"≥ {GOAL} ×", ratio >= GOAL)
    ratio = route.cpu_microseconds / base.cpu_microseconds
    text = f"{ratio:.2f} × plain HAProxy ({route.cpu_microseconds:.0f} and {base.cpu_microseconds:.0f} µs)"
    yield BenchmarkResult("CPU time per request", text)


def _start_route(lan: Lan) -> psutil.Process:
    """Return the proxy's shim, which writes the log."""
    lan.apply("edge", "edge", {"nodes": "edge=yes"})
    lan.set_certificate("lan", HOST)
    nginx = {
        "command": ["/usr/sbin/nginx", "-e", "stderr", "-p", ".", "-c", "nginx.conf"],
        "files": {"nginx.conf": BACKEND},
    }
    web = a_job_entry(**nginx, routes=[OWN], requirements={"requiredHostPorts": ["8101/tcp"]})
    lan.apply("bundle", "shop", a_bundle(web, pool="default"), "--wait")
    lan.wait(f"route/{HOST}", "Serving")
    return psutil.Process(lan.get("job/rmctl-edge/primary/a")["status"]["pid"]).parent()


def _start_plain(lan: Lan, edge: Machine) -> psutil.Process:
    (pem := lan.directory / "plain.pem").write_text("".join(a_certificate(HOST)))
    (config := lan.directory / "plain.cfg").write_text(PLAIN.format(pem=pem, ip=edge.ip))
    haproxy = lan.spawn(edge, "haproxy", "-db", "-f", str(config))
    until(lambda: lan.fetch(f"{edge.ip}:8443", HOST)[0] == 200)
    return psutil.Process(haproxy.pid)


def _run(lan: Lan, port: int, proxy: psutil.Process) -> ThroughputRun:
    before = _cpu_seconds(proxy)
    output = lan.hub.run(f"wrk -t1 -c32 -d{SECONDS_PER_RUN}s https://{HOST}:{port}/")
    assert "Non-2xx" not in output, output
    requests = int(re.findall(r"(\d+) requests in", output)[0])
    per_second = float(re.findall(r"Requests/sec:\s*(\S+)", output)[0])
    return ThroughputRun(per_second, 1e6 * (_cpu_seconds(proxy) - before) / requests)


def _cpu_seconds(root: psutil.Process) -> float:
    """Include the descendants, also those that have exited: a reload replaces HAProxy's worker."""
    return sum(sum(process.cpu_times()[:4]) for process in (root, *root.children(recursive=True)))
