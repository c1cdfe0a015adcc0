"""A project whose `task` resources each run the workflow that they are named after, under a real server."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.support.fleet import Fleet
from tests.support.waiting import until

TASK = """
from rmctl import Spec, resource_manager

class TaskSpec(Spec):
    directory: str

@resource_manager("task", spec=TaskSpec)
def reconcile(ctx, resource):
    name = resource.metadata.key
    ctx.workflows.ensure(key=name, workflow=name, input={"log": f"{resource.spec.directory}/{name}.log"})
    return ctx.settled()
"""
HEAD = """
import asyncio, os
from rmctl import StepFailed, workflow

class Busy(Exception):
    pass

def fail(error):
    raise error

@workflow("{name}")
{prefix}def run(ctx, params):
    def note(text):
        with open(params["log"], "a") as log:
            print(text, file=log)
"""


class WorkflowSite:
    """`flags` start a server for the project, which must have `project` as its working directory."""

    def __init__(self, fleet: Fleet, project: Path, engine: str) -> None:
        self.fleet, self._project = fleet, project
        for directory in ("resource-managers", "workflows"):
            (project / ".rm" / directory).mkdir(parents=True)
        (project / ".rm" / "resource-managers" / "task.resource_manager.py").write_text(TASK)
        settings = f'[definitions]\nloadSeconds = 120\npassEnvironment = ["TOKEN"]\n[workflows]\nengine = "{engine}"\n'
        (project / "server.toml").write_text(settings)
        self.flags = ("--config", str(project / "server.toml"))
        fleet.cwd = project
        fleet.environment |= {"XDG_CONFIG_HOME": str(project / "config"), "TOKEN": "hunter2-hunter2"}

    def write(self, name: str, body: str) -> None:
        head = HEAD.format(name=name, prefix="async " if "await " in body else "")
        (self._project / ".rm" / "workflows" / f"{name}.workflow.py").write_text(head + body)

    def start(self, name: str, body: str) -> None:
        self.write(name, body)
        task = {"apiVersion": "rmctl/v1", "kind": "task", "metadata": {"name": name}}
        applied = self.fleet.rmctl(
            "apply", "-f", "-", stdin=json.dumps(task | {"spec": {"directory": str(self._project)}})
        )
        assert applied.code == 0, applied.err

    def settled(self, name: str) -> dict[str, Any]:
        """Return the run once it is waiting or has finished."""

        def find() -> list[dict[str, Any]]:
            runs = json.loads(self.fleet.rmctl("get", "runs", "-o", "json").out)["items"]
            return [run for run in runs if run["workflow"] == name]

        return until(find, lambda runs: runs and runs[0]["state"] not in ("pending", "running"))[0]

    def resume(self, name: str, *flags: str) -> dict[str, Any]:
        resumed = self.fleet.rmctl("runs", "resume", self.settled(name)["id"], "--reason", "approved", *flags)
        assert resumed.code == 0, resumed.err
        return self.settled(name)

    def log(self, name: str) -> list[str]:
        return (self._project / f"{name}.log").read_text().splitlines()
