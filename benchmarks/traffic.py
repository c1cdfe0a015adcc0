"""Measures failover, switches and reloads in network namespaces; `traffic=N` sets the rounds."""

from __future__ import annotations

import shutil
import statistics
import time
from collections.abc import Iterator

from benchmarks.results import BenchmarkResult
from rmctl.resources.kinds.failover import other_role
from tests.support import traffic_scenarios as scenarios
from tests.support.lan import Lan, a_lan
from tests.support.traffic_clients import FLOATING, Stream, a_channel, in_background, srt_receiver
from tests.support.traffic_scenarios import active_job
from tests.support.waiting import until


def measure(rounds: int = 10) -> Iterator[BenchmarkResult]:
    if not shutil.which("srt-live-transmit"):
        raise SystemExit("bench traffic: requires root and `./dev setup`")
    for scenario in (_failover, _srt, _routes):
        with a_lan() as lan:
            yield from scenario(lan, rounds)


def _slowest(name: str, seconds: list[float], limit: float) -> BenchmarkResult:
    text = f"{statistics.median(seconds):.2f} s in the median of {len(seconds)}, {max(seconds):.2f} s at worst"
    return BenchmarkResult(name, text, f"≤ {limit:g} s", max(seconds) <= limit)


def _failover(lan: Lan, rounds: int) -> Iterator[BenchmarkResult]:
    for name in "ab":
        lan.join(name, addresses=(FLOATING,))
    scenarios.start_channel(lan)
    roles = ("backup", "primary")
    clients = [scenarios.switch_under_load(lan, "switch", "news", "--to", roles[n % 2]) for n in range(rounds)]
    yield _slowest("UDP lost in a planned switch", [client.lost() / 100 for client in clients], 0.1)
    cuts, kills = [], []
    for _ in range(rounds):
        _start_afresh(lan)
        kills.append(scenarios.kill_active_job(lan))
        _start_afresh(lan)
        time.sleep(6)  # until an ordinary heartbeat has told the agents to send more of them
        node, seconds = scenarios.cut_active_node(lan)
        cuts.append(seconds)
        lan.heal(node)
        lan.ok("wait", f"node/{node}")
    yield _slowest("from killing the active job to the switch", kills, 1)
    yield _slowest("from cutting off its node to the switch", cuts, 3)


def _srt(lan: Lan, rounds: int) -> Iterator[BenchmarkResult]:
    for name in "abc":
        lan.join(name, addresses=(FLOATING,))
    entry = {"command": srt_receiver("${address}"), "onDemotion": "restart"}
    scenarios.start_channel(lan, **entry)
    gaps = []
    for number in range(rounds):
        node, standby = active_job(lan)["node"], other_role(scenarios.active(lan)["role"])
        update = scenarios.document("news", a_channel(f"v{number}", **entry))
        command = (("switch", "news", "--to", standby), ("drain", node, "--wait"), ("apply", "-f", "-", "--wait"))
        gaps.append(scenarios.switch_under_load(lan, *command[number % 3], stdin=update, client=Stream(lan)).gap())
        lan.ok("uncordon", node)
    yield _slowest("gap in an SRT stream in a switch, a drain or an update", gaps, 1)
    gaps = []
    for _ in range(min(rounds, 3)):
        _start_afresh(lan, **entry)
        with in_background((stream := Stream(lan)).run):
            time.sleep(6)
            node, _ = scenarios.cut_active_node(lan)
            until(lambda stream=stream: len(stream.servers()) == 2)
        gaps.append(stream.gap())
        lan.heal(node)
        lan.ok("wait", f"node/{node}")
    yield _slowest("gap in an SRT stream whose node is cut off", gaps, 6)


def _start_afresh(lan: Lan, **entry: object) -> None:
    """A new bundle has no hold-down and no restart backoff."""
    lan.ok("delete", "bundle/news", "--wait")
    scenarios.start_channel(lan, **entry)


def _routes(lan: Lan, rounds: int) -> Iterator[BenchmarkResult]:
    edge = lan.join("a", "edge=yes")
    scenarios.start_site(lan)
    client = scenarios.churn(lan, edge.ip, changes=2 * rounds, requests=500 * rounds)
    failed = len(client.failures)
    name = f"failed requests during {2 * rounds} certificate renewals and route changes, and a rollout"
    text = f"{failed} of {failed + len(client.bodies):,}"
    yield BenchmarkResult(name, text, "0", not failed)
