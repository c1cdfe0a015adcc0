"""Everyday commands and page actions against the real API and controllers, so that `./dev trace` records them.

The CLI's own tests use a fake API, and must be rewritten whenever a command sends other requests. These need not be.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable

import httpx2
import pytest

from rmctl.cli.errors import UNSCHEDULABLE
from rmctl.cli.main import main
from tests.fixtures.incidents import served_incident_scene  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import a_document
from tests.support.incident_scene import IncidentScene

pytestmark = pytest.mark.slow
WEB = "job/app/primary/web"


@pytest.fixture
def rmctl(scene: IncidentScene, tmp_path, monkeypatch) -> Callable[[str], int]:
    """Runs a command, and lets the fleet react. The bundle `app` is running `v1.json`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RMCTL_CONFIG", str(tmp_path / "no-contexts.toml"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for name, capacity in (("v1", 0.1), ("v2", 0.2), ("huge", 99)):
        web = a_job_entry("web", count=2, requirements={"requiredCapacity": capacity})
        (tmp_path / f"{name}.json").write_text(json.dumps(a_document(name="app", spec=a_bundle(web))))

    def run(line: str) -> int:
        code = main(["--server", f"unix:{scene.served.socket}", *line.split()])
        scene.fleet.advance(5)
        return code

    assert run("apply -f v1.json") == 0
    return run


def is_running(scene: IncidentScene) -> bool:
    return scene.fleet.get(WEB).status.phase == "running"


@pytest.mark.parametrize("target", ["app", WEB])
def test_stop_start_and_restart(scene, rmctl, target):
    for verb in ("stop --now", "stop", "start", "start", "restart --no-wait", "stop", "stop --now", "start"):
        assert rmctl(f"{verb} {target}") == 0
        assert rmctl(f"why {target}") == 0
        assert rmctl("get jobs") == 0
    assert is_running(scene)


def test_plan_apply_and_undo(scene, rmctl):
    for name, code in (("v2", 0), ("huge", UNSCHEDULABLE)):
        assert rmctl(f"plan -f {name}.json") == code
        assert rmctl(f"apply -f {name}.json") == 0
        for line in ("why app", f"why {WEB}", "describe bundle/app", "history app", "undo app --dry-run", "undo app"):
            assert rmctl(line) == 0
    assert scene.fleet.get(WEB).spec.requirements.required_capacity == 0.1


def test_an_unknown_name_is_refused(scene, rmctl):
    for verb in ("start", "stop", "restart", "why", "undo"):
        assert rmctl(f"{verb} absent") != 0
    assert scene.served.client.get("/ui/bundle/absent/restart").is_client_error


def test_page_actions(scene, rmctl):
    assert rmctl("apply -f v2.json") == 0
    actions = {"bundle/app": ("undo", "restart", "stop-jobs", "start-jobs"), WEB: ("stop", "start", "restart")}
    headers = {"Authorization": "Bearer operator", "Accept": "text/html", "Origin": scene.home.removesuffix("/ui")}
    with httpx2.Client(base_url=scene.home, headers=headers, follow_redirects=True, verify=False) as browser:
        for path in (f"{name}/{action}" for name in actions for action in actions[name]):
            token = re.findall(r'name="token" value="([^"]+)"', browser.get(path).raise_for_status().text)[0]
            assert browser.post(path, data={"token": token}).is_success
            scene.fleet.advance(5)
    assert is_running(scene)
