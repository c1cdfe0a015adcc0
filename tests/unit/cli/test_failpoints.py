"""Failpoints that kill the server in crash tests, and the settings that enable them."""

from __future__ import annotations

import pytest

from rmctl.cli.server.failpoints import Failpoint
from rmctl.cli.server.settings import MOVE_PHASES, read
from rmctl.resources.validation import Invalid
from rmctl.store.notifications import EffectDue, EffectFinished

POINTS = (
    "after-placement",
    "after-intent",
    "before-apply",
    "after-apply",
    "after-receipt",
    "in-schema-migration",
    *(f"move-{phase}" for phase in MOVE_PHASES.split("|")),
)
DUE = EffectDue("agents", 0.0)


def count_kills(text: str, *notes: object) -> int:
    """Return how many times the failpoint fires when these notifications are committed."""
    calls: list[None] = []
    Failpoint(text, lambda: calls.append(None)).committed(notes)
    return len(calls)


def test_only_the_named_failpoint_fires_and_only_once() -> None:
    assert count_kills("after-intent", EffectFinished("StartJob", "applied", ""), DUE, DUE) == 1
    assert count_kills("after-receipt", DUE) == 0
    assert count_kills("", DUE) == 0


def test_a_failpoint_can_fire_on_the_nth_hit() -> None:
    assert count_kills("after-intent:3", DUE, DUE) == 0
    assert count_kills("after-intent:3", DUE, DUE, DUE) == 1


@pytest.mark.parametrize("point", POINTS)
def test_every_failpoint_can_be_set_from_the_environment(point: str) -> None:
    assert read({"data": "/x"}, environment={"RM_SERVER_KILLAT": f"{point}:2"}).kill_at == f"{point}:2"


@pytest.mark.parametrize("text", ["nowhere", "after-apply:0", "after-apply:x", "in-schema"])
def test_an_invalid_failpoint_is_a_settings_error(text: str) -> None:
    with pytest.raises(Invalid, match="killAt"):
        read({"data": "/x"}, environment={"RM_SERVER_KILLAT": text})


def test_cadence_environment_variables_are_merged_over_the_config_file(tmp_path) -> None:
    file = tmp_path / "server.toml"
    file.write_text("[cadence]\nkeepDays = 7\nheartbeatSeconds = 3\n")
    environment = {"RM_SERVER_CADENCE_HEARTBEATSECONDS": "0.5", "RM_SERVER_CADENCE_UPKEEPSECONDS": "2"}
    cadence = read({"data": "/x"}, config=file, environment=environment).cadence
    assert (cadence.keep_days, cadence.heartbeat_seconds, cadence.upkeep_seconds) == (7, 0.5, 2)
