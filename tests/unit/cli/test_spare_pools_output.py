"""CLI output for spare pools: `apply`, `plan` and `describe`."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from freezegun import freeze_time

from tests.support.cli_objects import NOW, a_node, ago, an_object
from tests.support.cli_runs import CliResult, Rmctl
from tests.support.fake_api import FakeApi, Response
from tests.support.presenting import summarize

SPEC = {
    "pool": "tv",
    "targetCount": 2,
    "shape": {"instanceType": "m5.large", "region": "eu-central-1"},
    "warmFor": ["encode"],
    "reservedFor": ["encode"],
    "exclusive": True,
}
CHANGES = [
    {"field": "targetCount", "before": 3, "after": 2},
    {
        "field": "shape",
        "before": {"instanceType": "m4.large", "region": "eu-central-1"},
        "after": {"instanceType": "m5.large", "region": "eu-central-1"},
    },
    {"field": "reservedFor", "before": [], "after": ["encode"]},
    {"field": "exclusive", "before": False, "after": True},
]
PRINTED = """\
  targetCount: 3 → 2 (excess spares are terminated, coldest first)
  shape: m4.large in eu-central-1 → m5.large in eu-central-1 (applies to new spares)
  reservedFor: none → encode
  exclusive: false → true
"""


def test_apply_and_plan_show_how_a_change_affects_existing_spares(api: FakeApi, rmctl: Rmctl, tmp_path: Path) -> None:
    path = tmp_path / "spares.yaml"
    path.write_text("{apiVersion: rmctl/v1, kind: spare-pool, metadata: {name: tv}, spec: {}}", encoding="utf-8")
    item = {"kind": "spare-pool", "name": "tv", "outcome": "configured", "changes": CHANGES}
    api.on("POST batch", Response({"items": [item]}))
    api.on("POST plan", Response({"items": [item]}))
    assert rmctl("apply", "-f", str(path)) == CliResult(
        0, f"spare-pool/tv configured\n{PRINTED}", "Next: rmctl get spare-pool/tv -w\n"
    )
    assert rmctl("plan", "-f", str(path)).out == f"spare-pool/tv would change\n{PRINTED}"


@freeze_time(datetime.fromtimestamp(NOW, UTC))
def test_each_spare_is_described(api: FakeApi, rmctl: Rmctl) -> None:
    nodes = [
        {"name": "spot-1", "ready": True, "warmth": 0.5, "lastActivity": ago(120)},
        {"name": "spot-2", "ready": False, "warmth": 0, "lastActivity": ago(30)},
    ]
    spare_pool = an_object(
        "spare-pool", "tv", ("False", "Provisioning", "has 1 of 2 spares, 1 provisioning"), spec=SPEC
    )
    spare_pool["status"] |= {"nodes": nodes, "consumedLastHour": 3}
    api.lists("spare-pools", spare_pool)
    lines = rmctl("describe", "spare-pool/tv").out.splitlines()
    assert lines[2:6] == [
        "Generation  1, observed 1             Target        2",
        "Instances   m5.large in eu-central-1  Consumed      3 in the last hour",
        "Warm for    encode                    Reserved for  encode (exclusive)",
        "spot-1      idle for 2m, 50% warm     spot-2        launching for 30s",
    ]


def test_a_node_is_shown_as_a_spare_until_it_is_consumed() -> None:
    spare = a_node("node-a", 2, 1, spec={"spare": {}})
    assert summarize(spare).detail.endswith(", spare")
    spare["status"]["spare"] = {"consumed": True}
    assert "spare" not in summarize(spare).detail
