"""Effects and steps that run programs: no attempt starts while a process of an earlier one is alive."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support import postgres
from tests.support.cli_runs import CliResult
from tests.support.definition_host import has_exited
from tests.support.fleet import Fleet, a_fleet
from tests.support.servers import some_servers
from tests.support.waiting import until

pytestmark = pytest.mark.slow
WORK = """
import os, subprocess, sys, time
from pathlib import Path
import psutil

SCRIPT = '''
(env -i setsid sleep 3600 & echo $PPID $$ $! >new; mv new pids)
sleep 3600
echo "the first attempt went on" >>log
'''

def log(directory, line):
    with open(directory / "log", "a") as file:
        print(line, file=file)

def check(directory):
    for pid in (directory / "pids").read_text().split():
        try:
            if psutil.Process(int(pid)).status() != "zombie":
                log(directory, f"{pid} is still alive")
        except psutil.NoSuchProcess:
            pass

def work(directory):
    if not (directory / "pids").exists():
        subprocess.run(["sh", "-c", SCRIPT], cwd=directory)
    check(directory)
    log(directory, "made")

def fill():
    subprocess.run([sys.executable, "-c", "import time; memory = bytearray(200 << 20); time.sleep(3600)"])
"""
KIND = f"""{WORK}
from pydantic import field_validator
from rmctl import Spec, condition_false, condition_true, resource_manager

class TaskSpec(Spec):
    directory: str = ""
    place: str

    @field_validator("place")
    @classmethod
    def validate_place(cls, place):
        return fill() if place == "validation" else place

@resource_manager("task", spec=TaskSpec, deadline=600)
def reconcile(ctx, resource):
    directory, place = Path(resource.spec.directory), resource.spec.place
    if place == "reconcile":
        fill()
    elif place == "effect":
        apply = lambda: work(directory) if resource.spec.directory else fill()
        observe = lambda: check(directory) if resource.spec.directory else "made"
        ctx.effects.ensure(key="k", kind="make", request={{}}, observe=observe, apply=apply)
    else:
        run = ctx.workflows.ensure(key="k", workflow="make", input={{"directory": resource.spec.directory}})
        if not run.succeeded:
            return ctx.settled(conditions=[condition_false("Ready", run.state.title(), run.error)])
    return ctx.settled(conditions=[condition_true("Ready", "Made")])
"""
WORKFLOW = f"""{WORK}
from rmctl import workflow

@workflow("make")
def make(ctx, params):
    ctx.step("work", lambda: work(Path(params["directory"])) if params["directory"] else fill())
"""
PLACES = ("effect", "step")
OUT_OF_MEMORY = "used more than 150 MiB; raise definitions.memoryMiB"


class Site:
    """One server with the kind `task`, which runs a program in an effect or in a step."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        fleet.cwd = fleet.directory
        fleet.environment |= {"XDG_CONFIG_HOME": str(fleet.directory / "config")}
        for name, text in {
            ".rm/resource-managers/task.resource_manager.py": KIND,
            ".rm/workflows/make.workflow.py": WORKFLOW,
            "server.toml": "[definitions]\nloadSeconds = 120\nmemoryMiB = 150\n",
        }.items():
            (fleet.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (fleet.directory / name).write_text(text)
        self.flags = ("--config", str(fleet.directory / "server.toml"))

    def start(self) -> None:
        self.server = self.fleet.server(*self.flags).popen

    def apply(self, name: str, kind: str = "task", **spec: str) -> CliResult:
        document = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        return self.fleet.rmctl("apply", "-f", "-", stdin=json.dumps(document))

    def begin(self, name: str, directory: Path) -> list[list[int]]:
        """Start an effect and a step. Return the pids of each one's runner, shell and daemon."""
        for place in PLACES:
            (directory / place).mkdir()
            assert self.apply(f"{name}-{place}", directory=str(directory / place), place=place).code == 0
        files = [directory / place / "pids" for place in PLACES]
        until(lambda: all(file.exists() for file in files))
        return [list(map(int, file.read_text().split())) for file in files]

    def finish(self, name: str, directory: Path) -> list[str]:
        """Wait for the effect and the step, and return what their attempts have logged."""
        for place in PLACES:
            waited = self.fleet.rmctl("wait", f"task/{name}-{place}", "--for=Ready", "--timeout", "120s")
            assert waited.code == 0, waited
        return [(directory / place / "log").read_text() for place in PLACES]


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with a_fleet() as fleet:
        site = Site(fleet)
        site.start()
        yield site


def send(number: signal.Signals, pids: list[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


@pytest.mark.req("T37", "T45", "T51")
@pytest.mark.parametrize(
    "victims", ["runner", "guard", "server", pytest.param("server-runner", marks=pytest.mark.night)]
)
def test_subprocesses_die_with_their_runner(site: Site, tmp_path: Path, victims: str) -> None:
    """A killed server restarts late: its runners are gone by then, and are not even zombies."""
    trees = site.begin(victims, tmp_path)
    runners = [runner for runner, *_ in trees]
    pids = {"server": [site.server.pid], "runner": runners, "guard": [psutil.Process(pid).ppid() for pid in runners]}
    send(signal.SIGKILL, [pid for victim in victims.split("-") for pid in pids[victim]])
    if "server" in victims:
        site.server.wait()
        until(lambda: not any(psutil.pid_exists(pid) for tree in trees for pid in tree))
        site.start()
    assert site.finish(victims, tmp_path) == ["made\n", "made\n"]


@pytest.mark.req("T37", "T45", "T51")
def test_a_restarted_server_kills_the_subprocesses_that_outlived_all_of_its_processes(
    site: Site, tmp_path: Path
) -> None:
    trees = site.begin("all", tmp_path)
    server = psutil.Process(site.server.pid)
    victims = [
        process.pid
        for process in (server, *server.children(recursive=True))
        if process is server or "rmctl.controllers" in " ".join(process.cmdline())
    ]
    send(signal.SIGSTOP, victims)
    send(signal.SIGKILL, victims[::-1])
    site.server.wait()
    until(lambda: all(map(has_exited, victims)))
    assert [has_exited(pid) for _, *programs in trees for pid in programs] == [False] * 4
    site.start()
    assert site.finish("all", tmp_path) == ["made\n", "made\n"]


@pytest.mark.req("T49")
def test_the_memory_limit_names_its_setting_wherever_it_is_exceeded(site: Site) -> None:
    assert OUT_OF_MEMORY in site.apply("full", place="validation").err
    (site.fleet.directory / ".rm/resource-managers/heavy.resource_manager.py").write_text(f"{WORK}\nfill()")
    assert OUT_OF_MEMORY in site.apply("full", "heavy").err
    for place in ("reconcile", *PLACES):
        assert site.apply(f"full-{place}", place=place).code == 0
        until(
            lambda place=place: " ".join(site.fleet.rmctl("describe", f"task/full-{place}").out.split()),
            lambda text: OUT_OF_MEMORY in text,
        )
        assert site.fleet.rmctl("delete", f"task/full-{place}").code == 0


@pytest.mark.req("T37", "T45")
@pytest.mark.parametrize("failure", ["hang", pytest.param("kill", marks=pytest.mark.night)])
def test_subprocesses_are_gone_before_another_server_takes_over(tmp_path: Path, failure: str) -> None:
    with some_servers(postgres.shared().create(), "ab") as servers:
        a, b = (Site(fleet) for fleet in servers.fleets.values())
        servers.start("a", *a.flags)
        a.begin("moved", tmp_path)
        servers.start("b", *b.flags)
        getattr(servers, failure)("a")
        assert b.finish("moved", tmp_path) == ["made\n", "made\n"]
        if failure == "hang":
            servers.resume("a")
            assert a.finish("moved", tmp_path) == ["made\n", "made\n"]
            assert a.apply("later", directory=str(tmp_path / "effect"), place="effect").code == 0
            until((tmp_path / "effect" / "log").read_text, lambda log: log == "made\nmade\n")
