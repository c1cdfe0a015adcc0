"""Runs that an earlier release left waiting resume under this server."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compatibility.releases import EVERY_RELEASE
from tests.fixtures.releases import current_with_one_node, previous_release  # noqa: F401
from tests.support.fleet import Fleet
from tests.support.workflow_site import WorkflowSite

BODY = """
    plan = ctx.step("plan", lambda: {"envs": ["staging", "prod"], "$set": {"a": None}})
    for name, error, clause in (("a", OSError(), (OSError, StepFailed)), ("b", Busy("now"), Busy)):
        try:
            ctx.step(name, lambda: fail(error))
        except clause:
            ctx.step(f"after {name}", lambda: note(f"handled {name}"), manual=name == "a")
    ctx.step("outer", lambda: ctx.step("inner", lambda: note("inner")))
    first = ctx.step("ask", lambda: (ctx.step("prepare", lambda: note("prepared")), ctx.checkpoint("first"))[1])
    second = ctx.checkpoint("second")
    ctx.step("deploy", lambda: note(f"{plan['envs']} {plan['$set']} {first} {second}"))
"""


@pytest.mark.slow
@pytest.mark.parametrize("version", EVERY_RELEASE)
def test_a_waiting_run_resumes_after_an_upgrade(current: Fleet, previous: Fleet, tmp_path: Path) -> None:
    """Each server is used through its own release's client."""
    site = WorkflowSite([previous], tmp_path / "project")
    released = previous.server(*site.flags)
    assert released.line, (current.directory / "server.log").read_text()
    site.start("deploy", BODY)
    assert site.settled("deploy")["waitsFor"] == "first"
    released.popen.terminate()
    released.popen.wait()

    site = WorkflowSite([current], site.project)
    current.server(*site.flags)
    assert site.resume("deploy", "--value", "1")["waitsFor"] == "second"
    assert site.resume("deploy", "--value", "2")["state"] == "succeeded"
    assert site.log("deploy") == ["handled a", "handled b", "inner", "prepared", "['staging', 'prod'] {'a': None} 1 2"]
