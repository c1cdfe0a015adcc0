"""A project whose `task` resources each run the workflow that they are named after, under real servers."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any

from tests.support import postgres
from tests.support.fleet import Fleet, Process, a_fleet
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
    """`flags` start a server for the project. Commands go to each fleet's server in turn."""

    def __init__(self, fleets: list[Fleet], project: Path) -> None:
        self.fleets, self.project = fleets, project
        self._turns = cycle(fleets)
        self._servers: list[Process] = []
        for directory in ("resource-managers", "workflows"):
            (project / ".rm" / directory).mkdir(parents=True, exist_ok=True)
        self.define("task", TASK)
        settings = '[definitions]\nloadSeconds = 120\npassEnvironment = ["TOKEN"]\n'
        (project / "server.toml").write_text(settings)
        self.flags = ("--config", str(project / "server.toml"))
        for fleet in fleets:
            fleet.cwd = project
            fleet.environment |= {"XDG_CONFIG_HOME": str(project / "config"), "TOKEN": "hunter2-hunter2"}

    def rmctl(self, *args: str, stdin: str = "") -> str:
        result = next(self._turns).rmctl(*args, stdin=stdin)
        assert result.code == 0, result
        return result.out

    def define(self, kind: str, text: str) -> None:
        (self.project / ".rm" / "resource-managers" / f"{kind}.resource_manager.py").write_text(text)

    def apply(self, kind: str, name: str, *flags: str, **spec: Any) -> None:
        document = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.rmctl("apply", "-f", "-", *flags, stdin=json.dumps(document))

    def write(self, name: str, body: str) -> None:
        head = HEAD.format(name=name, prefix="async " if "await " in body else "")
        (self.project / ".rm" / "workflows" / f"{name}.workflow.py").write_text(head + body)

    def start(self, name: str, body: str) -> None:
        self.write(name, body)
        self.apply("task", name, directory=str(self.project))

    def settled(self, name: str) -> dict[str, Any]:
        """Return the run once it is waiting or has finished."""

        def find() -> list[dict[str, Any]]:
            runs = json.loads(self.rmctl("get", "runs", "-o", "json"))["items"]
            return [run for run in runs if run["workflow"] == name]

        return until(find, lambda runs: runs and runs[0]["state"] not in ("pending", "running"))[0]

    def resume(self, name: str, *flags: str) -> dict[str, Any]:
        self.rmctl("runs", "resume", self.settled(name)["id"], "--reason", "approved", *flags)
        return self.settled(name)

    def log(self, name: str) -> list[str]:
        file = self.project / f"{name}.log"
        return file.read_text().splitlines() if file.exists() else []

    def restart(self) -> None:
        """Stop any running servers, then start all of them."""
        for server in self._servers:
            server.popen.terminate()
            server.popen.wait()
        self._servers = [fleet.server(*self.flags) for fleet in self.fleets]
        assert all("ready" in server.line for server in self._servers)


@contextmanager
def a_site(setup: str, *flags: str) -> Iterator[WorkflowSite]:
    """`setup` is `store` for one server on SQLite, or `postgres` for two servers."""
    with a_fleet() as first, a_fleet() as second:
        fleets = [first, second] if setup == "postgres" else [first]
        site = WorkflowSite(fleets, first.directory)
        site.flags += flags
        if setup == "postgres":
            site.flags += ("--store", postgres.shared().create())
            for name, fleet in zip("ab", fleets, strict=True):
                fleet.environment["RM_SERVER_NAME"] = name
            (first.directory / "secrets").mkdir(mode=0o700)
            (second.directory / "secrets").symlink_to(first.directory / "secrets")
        site.restart()
        yield site
