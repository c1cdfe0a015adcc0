"""Prometheus accepts the metrics, the alert rules fire when they should, and every dashboard query returns data."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
from prometheus_client.parser import text_string_to_metric_families
from ruamel.yaml import YAML

from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.edge import EdgeStatus
from rmctl.resources.kinds.volume import Copy, VolumeStatus
from rmctl.resources.names import Ref
from rmctl.resources.reasons import list_alerting
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.requests import RequestCounts
from rmctl.store import effects, job_usage, resources, server_problems
from rmctl.store.auth import api_tokens
from rmctl.store.cluster import roster
from rmctl.store.db.tables import effects as effects_table
from rmctl.store.db.tables import queue as queue_table
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import backups
from tests.architecture.tree import ROOT
from tests.support.builders import a_bundle, a_job_spec, a_pool
from tests.support.http_serving import serving

DIRECTORY = ROOT / "docs" / "prometheus"
RULES = DIRECTORY / "rules.yaml"
STEPS = 120
BROKEN: dict[Ref, tuple[dict[str, Any], dict[str, Any]]] = {
    Ref("pool", "local"): (
        a_pool(),
        {"conditions": [("RemediationHeld", True, "MassLoss"), ("Survives", False, "NoRoom")], "spend": {"perHour": 3}},
    ),
    Ref("spare-pool", "local"): (
        {"pool": "local", "targetCount": 2, "shape": {"instanceType": "m5.large", "region": "eu-central-1"}},
        {"conditions": [("Ready", False, "Underflow")]},
    ),
    Ref("bundle", "shop", "default"): (
        a_bundle(),
        {
            "conditions": [
                ("Available", False, "NoCopyRunning"),
                ("Stalled", True, "RestartCeiling"),
                ("ResilienceDegraded", True, "SameNode"),
            ]
        },
    ),
    Ref("job", "shop.primary.web", "default"): (
        a_job_spec(),
        {"conditions": [("Unschedulable", True, "NoFit")], "waitingSince": "2026-01-01T00:00:00Z"},
    ),
}
"""Resources with their specs and statuses."""
SPECS = {
    "job": a_job_spec(),
    "route": {"listen": "7000/tcp", "bundle": "shop", "job": "web"},
    "edge": {"nodes": ""},
    "pool": a_pool(),
    "node": {"pool": "local", "provider": "agent"},
    "address": {"ip": "192.0.2.10"},
}
for kind, reason, *_ in list_alerting():
    ref = Ref(kind, f"x.primary.{reason.lower()}", "default" if kind in ("job", "route") else "")
    BROKEN[ref] = SPECS[kind], {"conditions": [("Ready", False, reason)]}


class Scrapes(NamedTuple):
    """`/metrics` responses from a healthy server and a broken one."""

    fine: str
    broken: str


@pytest.fixture(scope="module")
def scrapes() -> Scrapes:
    backup = backups.VerifiedBackup("0001", 1, {}, 1, "00")
    fine = scrape(lambda tx: backups.record_backup(tx, backup, "elsewhere"))
    lost = roster.ClusterMember("1", "second", "host:/data", "0.4.0", 0.0, state="lost")
    with mock.patch.object(roster, "list_all", return_value=(lost,)):  # only a shared store has a roster
        return Scrapes(fine, scrape(break_all, make_late, add_volume, add_route, ready=False))


def scrape(*writes: Callable[[Tx], None], ready: bool = True) -> str:
    with serving(ready=lambda: ready) as served:
        for write in writes:
            served.store.write(write)
        assert served.client.get("/metrics").status_code == 200  # the next scrape counts this request
        return served.client.get("/metrics").text


def add_volume(tx: Tx) -> None:
    copy = Copy(id="1", node="a", name="pg", state="current", since=0, size_bytes=4096)
    spec = {"backup": {"to": "/backups", "secret": "backups"}}
    resources.create(tx, Ref("volume", "pg", "default"), spec, status=VolumeStatus(copies=(copy,)))


def add_route(tx: Tx) -> None:
    resources.create(tx, Ref("edge", "edge"), {"nodes": ""}, status=EdgeStatus(nodes=("a",)))
    spec = {"host": "shop.example.com", "bundle": "shop", "job": "web"}
    route = resources.create(tx, Ref("route", "shop.example.com", "default"), spec)
    totals = wire.RequestCounts(route_uid=route.uid, **vars(RequestCounts()))
    job_usage.put_samples(tx, {"a": wire.Usage(requests=wire.Requests(totals=[totals])).SerializeToString()})


def break_all(tx: Tx) -> None:
    server_problems.record_spent_reserve(tx, "state.db")
    api_tokens.issue(tx, "secret", "user", "ci", "viewer", ttl=7 * 86400)
    for ref, (spec, status) in BROKEN.items():
        resource = resources.create(tx, ref, spec)
        conditions = [condition(*args) for args in status["conditions"]]
        stored = resources.replace_status(
            tx, resource, type(resource.status).model_validate({**status, "conditions": conditions})
        )
    effects.record(tx, stored, Effect("StartJob", "start/1", "agents", {}, "node-a"))
    tx.write(effects_table.update().values(state="indeterminate"))


def make_late(tx: Tx) -> None:
    """Needs its own transaction, because each transaction writes the due times of its keys when it commits."""
    tx.write(queue_table.update().values(available_at=0))


def series(text: str, *, growing: bool) -> list[dict[str, str]]:
    """Repeats one scrape as promtool input series. With `growing`, counters increase at every step."""
    result = []
    for family in text_string_to_metric_families(text):
        step = int(growing and family.type in ("counter", "histogram"))
        for sample in family.samples:
            labels = {"instance": "here", **sample.labels}
            selector = ",".join(f"{name}={json.dumps(value)}" for name, value in labels.items())
            values = f"{sample.value:f}+{step}x{STEPS}"
            result.append({"series": f"{sample.name}{{{selector}}}", "values": values})
    return result


def evaluate(
    directory: Path, read: list[dict[str, str]], expected: dict[str, list[dict[str, Any]]], *, minutes: int
) -> None:
    """Evaluates the rules with promtool, at a scrape interval of `minutes`, and checks the final results."""
    end = f"{minutes * STEPS}m"
    tests = [{"expr": expr, "eval_time": end, "exp_samples": samples} for expr, samples in expected.items()]
    case = {"interval": f"{minutes}m", "input_series": read, "promql_expr_test": tests}
    file = directory / "case.yaml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1h", "tests": [case]}))
    result = subprocess.run(["promtool", "test", "rules", str(file)], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


@pytest.mark.req("F346")
@pytest.mark.needs("promtool")
def test_promtool_accepts_the_metrics(scrapes: Scrapes) -> None:
    for text in scrapes:
        result = subprocess.run(
            ["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False
        )
        assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


@pytest.mark.req("F339")
def test_stable_metrics_keep_their_names(scrapes: Scrapes) -> None:
    names = {line.partition("{")[0].partition(" ")[0] for line in scrapes.broken.splitlines()}
    assert names >= {
        "rm_start_time_seconds",
        "rm_placements_attempted_total",
        "rm_placements_succeeded_total",
        "rm_placements_failed_total",
        "rm_placements_dispatch_failed_total",
        "rm_jobs_rejected_total",
        "rm_jobs_dropped_total",
        "rm_bundles_broken_total",
        "rm_pool_nodes",
        "rm_pool_live_spares",
        "rm_pool_spare_target",
        "rm_pool_used_capacity_fraction",
    }


@pytest.mark.parametrize("state", ["fine", "broken", "unreachable"])
@pytest.mark.needs("promtool")
def test_alerts_fire_only_when_something_is_broken(scrapes: Scrapes, tmp_path: Path, state: str) -> None:
    rules = YAML(typ="safe").load(RULES)["groups"][0]["rules"]
    alerts = [rule["alert"] for rule in rules]
    input_series, firing = {
        "fine": (series(scrapes.fine, growing=False), []),
        "broken": (series(scrapes.broken, growing=True), alerts),
        "unreachable": ([], ["RmctlServerNotReady"]),
    }[state]
    samples = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing]
    evaluate(tmp_path, input_series, {'group by (alertname) (ALERTS{alertstate="firing"})': samples}, minutes=15)


@pytest.mark.needs("promtool")
def test_every_dashboard_query_returns_data(scrapes: Scrapes, tmp_path: Path) -> None:
    dashboard = json.loads((DIRECTORY / "board.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    expected: dict[str, Any] = {
        f"count({query.replace('$__rate_interval', '5m')}) > bool 0": [{"value": 1}] for query in queries
    }
    assert len(expected) > len(dashboard["panels"]) / 2
    evaluate(tmp_path, series(scrapes.broken, growing=True), expected, minutes=1)


def test_the_docs_list_exactly_the_exported_metrics(scrapes: Scrapes) -> None:
    names = {
        sample.name
        for family in text_string_to_metric_families(scrapes.broken)
        for sample in family.samples
        if not sample.name.endswith("_created")
    }
    names = {re.sub("_(bucket|count|sum)$", "", name) for name in names}
    page = (ROOT / "docs" / "reference" / "api.md").read_text()
    rows = re.findall(r"^\| `(rm_\w+)(?:\{[\w,]+\})?` \|", page, re.MULTILINE)
    assert sorted(rows) == sorted(names)
