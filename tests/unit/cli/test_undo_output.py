"""Output of `history` and `undo`, and validation of `apply --undo-on-failure`."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from freezegun import freeze_time

from rmctl.resources.instants import rfc3339
from tests.support.cli_runs import Rmctl
from tests.support.fake_api import FakeApi, Response

NOW = 1_800_000_000.0
SITE = {"kind": "bundle", "name": "site", "project": "default"}


def generation(number: int, age: float, **more: Any) -> dict[str, Any]:
    return {"generation": number, "present": False, "by": "ana", "time": rfc3339(NOW - age), **more}


def ready(age: float) -> dict[str, str]:
    return {"readyTime": rfc3339(NOW - age)}


HISTORY = [
    generation(8, 60, present=True, repeats=6, **ready(56)),
    generation(
        7,
        300,
        changes=[{"field": "jobs[web].image", "old": "nginx:1.27", "new": "nginx:1.28"}],
        problem="site/backup/web: exit 1 after 2s. Fix it",
        undoneBy="ana",
    ),
    generation(6, 86_500, changes=[{"field": "jobs[web].env.LOG", "old": "a", "new": "b"}], **ready(86_496)),
    generation(5, 90_000, changes=[{"field": "restartedAt", "old": None, "new": "2026"}], **ready(89_999)),
    generation(4, 95_000, changes=[{"field": "jobs[db]", "old": None, "new": {}}] * 3),
    {"generation": 3, "present": False, "by": ""},
]
UNDONE = [
    {**SITE, "outcome": "configured", "repeats": 6, "generation": 8, "restarts": ["site/backup/web"]},
    {**SITE, "kind": "pool", "name": "a", "outcome": "unchanged", "repeats": 1, "generation": 2},
    {**SITE, "kind": "template", "name": "web", "outcome": "created", "repeats": 3, "generation": 4},
    {**SITE, "name": "busy", "outcome": "configured", "repeats": 3, "generation": 3},
]


@freeze_time(datetime.fromtimestamp(NOW, UTC))
def test_history_and_undo_output(api: FakeApi, rmctl: Rmctl, golden: Callable[[str, str], None]) -> None:
    api.on("GET bundles/site/history", Response({"items": HISTORY}))
    api.on("GET bundles/old/history", Response({"items": HISTORY[1:2], "restorableUntil": rfc3339(NOW + 3600)}))
    api.on("POST undo", Response({"kind": "BatchResult", "items": UNDONE}))
    lines = ("history bundle/site", "history bundle/old", "undo bundle/site pool/a template/web bundle/busy")
    outputs = []
    for line in lines:
        result = rmctl(*line.split())
        assert result.code == 0
        outputs.append(f"$ rmctl {line}\n{result.out}{result.err}")
    golden("cli/history-and-undo.txt", "\n".join(outputs))
    assert api.requests[-1].body["resources"][0] == SITE


def test_history_shows_an_undo_that_is_still_rolling_out(api: FakeApi, rmctl: Rmctl) -> None:
    api.on("GET bundles/site/history", Response({"items": [{**HISTORY[1], "undoInProgress": True}]}))
    assert rmctl("history", "bundle/site").out.endswith("exit 1 after 2s; being undone by ana\n")


def test_undo_on_failure_requires_wait(api: FakeApi, rmctl: Rmctl) -> None:
    for args in ((), ("--wait", "--dry-run")):
        result = rmctl("apply", "-f", "x.yaml", "--undo-on-failure", *args)
        assert (result.code, api.requests) == (2, [])
        assert "--undo-on-failure requires --wait and cannot be combined with --dry-run" in result.err
