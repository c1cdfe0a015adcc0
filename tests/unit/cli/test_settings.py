"""Server settings: placement defaults, the log level and node services."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from rmctl.cli.server.logging import Level
from rmctl.cli.server.settings import Placement, ServerSettings, read, scheduling
from rmctl.controllers.scheduling.placement_requests import policy_of
from rmctl.placement.plugins.interface import Plugin, Scorer
from rmctl.placement.policy import WEIGHTED
from rmctl.resources.kinds.pool import PoolSpec
from rmctl.resources.validation import Invalid
from tests.support.builders import a_pool

RACKS = Plugin("racks", scorers=(Scorer("rack-a", lambda request, node: 1, weight=0.5),))


def placement(**fields: object) -> ServerSettings:
    return ServerSettings(data="data", placement=Placement(**fields))


@pytest.mark.req("P12", "P102", "P103")
def test_server_placement_settings_apply_to_every_pools_policy() -> None:
    defaults = scheduling(placement(weights={"spread": 0.75}, top_n=2, max_attempts=5), [RACKS])
    policy = policy_of(PoolSpec.model_validate(a_pool(ranking="weighted")), defaults)
    assert policy.ranking.levels == ((("packing", 1000), ("topology", 1000), ("spread", 750), ("rack-a", 500)),)
    assert (policy.ranking.top_n, [plugin.id for plugin in policy.plugins], defaults.max_attempts) == (2, ["racks"], 5)
    plain = policy_of(PoolSpec.model_validate(a_pool(ranking="weighted")), scheduling(placement()))
    assert (plain.ranking, plain.ranking.top_n) == (WEIGHTED, 5)


def test_a_weight_for_an_unknown_scorer_is_rejected() -> None:
    with pytest.raises(Invalid, match=r'settings.placement.weights: "rack" is not one of resilience, booted'):
        scheduling(placement(weights={"rack": 1}))


@pytest.mark.parametrize(("level", "events"), [("info", ["b"]), ("debug", ["a", "b"])])
def test_the_log_level_filters_debug_entries(level: Level, events: list[str]) -> None:
    """Runs in a subprocess because the logging configuration is process-wide."""
    script = (
        "import sys, structlog; from rmctl.cli.server.logging import configure; configure('json', sys.argv[1]); "
        "log = structlog.get_logger(); log.debug('a'); log.info('b')"
    )
    result = subprocess.run([sys.executable, "-c", script, level], capture_output=True, text=True, check=True)
    assert [json.loads(line)["event"] for line in result.stderr.splitlines()] == events


SHIP = """
[[nodeServices]]
name = "ship"
pools = "all"
job = {command = ["ship"], requirements = {requiredCapacity = 1}}
"""
NOT_ENABLED = "settings.nodeServices: node services are experimental and not enabled"


def with_settings(directory: Path, text: str) -> ServerSettings:
    file = directory / "server.toml"
    file.write_text(text)
    return read({"data": "data"}, config=file, environment={})


@pytest.mark.req("F39")
def test_node_services_are_read_from_the_settings_file(tmp_path: Path) -> None:
    assert with_settings(tmp_path, "nodeServices = []").node_services == ()
    (ship,) = with_settings(tmp_path, f"experimental.nodeServices = true\n{SHIP}").node_services
    assert (ship.name, ship.job.command) == ("ship", ("ship",))


@pytest.mark.req("F38", "F48")
@pytest.mark.parametrize("first", ["", "experimental.nodeServices = false\n"])
def test_node_services_require_the_experimental_flag(tmp_path: Path, first: str) -> None:
    """The error is reported together with any other settings errors."""
    with pytest.raises(Invalid) as raised:
        with_settings(tmp_path, f"effectWorkers = 0\n{first}{SHIP}")
    assert [str(error) for error in raised.value.errors] == [
        "settings.effectWorkers: must be >= 1, got 0",
        NOT_ENABLED,
    ]
    assert raised.value.errors[1].code == "experimentalNotEnabled"


@pytest.mark.req("F37")
def test_node_services_in_the_settings_must_be_eager(tmp_path: Path) -> None:
    with pytest.raises(Invalid, match=r'settings.nodeServices\[0\].lifecycle: "lazy" is not one of eager'):
        with_settings(tmp_path, f'experimental.nodeServices = true\n{SHIP}lifecycle = "lazy"\n')
