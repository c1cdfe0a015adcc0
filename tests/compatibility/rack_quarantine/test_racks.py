"""The placement plugin `racks` on a server."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tests.compatibility.conftest import Workplace


@pytest.mark.slow
def test_the_plugin_keeps_a_rack_free_and_prefers_a_row(workplace: Workplace) -> None:
    workplace.start("rmctl", "server", "--config", "server.toml")
    workplace.join("quarantined", "--label", "rack=r13", address="127.0.0.11")
    refused = workplace.run("rmctl", "plan", "-f", "report.yaml", expect=6)
    assert "quarantine: rack r13 is in quarantine" in refused
    workplace.join("far", "--label", "rack=b1", address="127.0.0.12")
    workplace.join("near", "--label", "rack=a1", address="127.0.0.13")
    workplace.run("rmctl", "apply", "-f", "report.yaml", "--wait")
    job = json.loads(workplace.run("rmctl", "get", "job/report/primary/main", "-o", "json"))
    assert job["status"]["node"] == "near"
    workplace.run("rmctl", "delete", "bundle/report")
