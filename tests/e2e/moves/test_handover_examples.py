"""The counters from the handover docs and the demo keep counting while a real server moves them."""

from __future__ import annotations

import json
import runpy
import signal
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from ruamel.yaml import YAML

from rmctl.cli.errors import UNREACHABLE
from tests.architecture.tree import ROOT
from tests.support.fleet import Fleet, Process, a_fleet
from tests.support.waiting import until

PAGE = (ROOT / "docs" / "plugins.md").read_text(encoding="utf-8")
BLOCKS = runpy.run_path(str(ROOT / "docs" / "tools" / "page_commands.py"))["blocks"](PAGE)
PROGRAMS = {block.argument: block.text for block in BLOCKS}


def demo_command() -> list[str]:
    document = YAML(typ="safe", pure=True).load((ROOT / "examples" / "07-handover.yaml").read_text())
    command: list[str] = document["spec"]["jobs"][0]["command"]
    return command


def start(fleet: Fleet) -> Process:
    """Start a server and two agents, with a cutover timeout long enough that a busy machine cannot abort a move."""
    server = fleet.server()
    for name in ("node-a", "node-b"):
        fleet.agent(name, "--capacity", "4", "--no-gpus")
    patched = fleet.rmctl("patch", "pool/default", "--patch", '{"spec": {"migration": {"cutoverMs": 600000}}}')
    assert patched.code == 0, patched.err
    return server


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as instance:
        start(instance)
        yield instance


def get(fleet: Fleet, name: str) -> dict[str, Any]:
    result = fleet.rmctl("get", name, "-o", "json")
    assert result.code == 0, result.err
    return json.loads(result.out)


def apply(fleet: Fleet, kind: str, name: str, spec: dict[str, object], *flags: str, killed: bool = False) -> None:
    """With `killed`, the server may die before it responds, because the first phases commit with the request."""
    document = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    result = fleet.rmctl("apply", "-f", "-", *flags, stdin=json.dumps(document))
    assert result.code == 0 or (killed and result.code == UNREACHABLE), result.out + result.err


def count(fleet: Fleet, name: str, command: list[str]) -> None:
    """Start a counter and wait until it is ready."""
    job = {
        "jobName": "count",
        "command": command,
        "env": {"PYTHONPATH": str(ROOT)},
        "migrationStrategy": "handover",
        "requirements": {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare"},
    }
    apply(fleet, "bundle", name, {"pool": "default", "jobs": [job]}, "--wait")


def outcome(fleet: Fleet, migration: str) -> tuple[str, str]:
    """Wait for a migration to finish, and return its outcome and reason."""
    status = until(lambda: get(fleet, f"migration/{migration}")["status"], lambda status: status.get("outcome"))
    return status["outcome"], status.get("reason", "")


def numbers(fleet: Fleet, name: str, instances: int) -> list[int]:
    """Wait until the last of `instances` instances has printed, and return all their numbers in start order."""
    uid = get(fleet, f"job/{name}/primary/count")["metadata"]["uid"]

    def read() -> list[str]:
        logs = fleet.directory.glob(f"agents/*/instances/{uid}.*/log")
        return [log.read_text() for log in sorted(logs, key=lambda log: int(log.parent.name.rpartition(".")[2]))]

    outputs = until(read, lambda texts: len(texts) == instances and texts[-1])
    return [int(number) for text in outputs for number in text.split()]


@pytest.mark.req("F316", "F317", "F318", "F319", "F408")
@pytest.mark.parametrize("example", ["counter.py", "counter.pl", "demo"])
def test_a_counter_that_moves_twice_has_no_gaps_or_duplicates(fleet: Fleet, example: str):
    program, name = fleet.directory / example, example.replace(".", "-")
    program.write_text(PROGRAMS.get(example, ""))
    interpreter = "perl" if example.endswith(".pl") else sys.executable
    count(fleet, name, demo_command() if example == "demo" else [interpreter, str(program)])
    for _ in range(2):
        moved = fleet.rmctl("migrate", f"{name}/count")
        assert moved.code == 0, moved.err
    sequence = numbers(fleet, name, 3)
    assert sequence == list(range(1, len(sequence) + 1))


VICTIM_IN_CI = {
    "startingTarget": "target",
    "awaitingTarget": "source",
    "cutover": "target",
    "stoppingSource": "source",
    "done": "",
}
"""CI kills the server in every phase, with one choice of agent. The night run tries all three."""
KILLS = [
    pytest.param(phase, victim, marks=() if victim == in_ci else pytest.mark.night)
    for phase, in_ci in VICTIM_IN_CI.items()
    for victim in ("", "source", "target")
]


@pytest.mark.parametrize(("phase", "victim"), KILLS)
def test_a_handover_resumes_after_a_kill_in_any_phase(phase: str, victim: str):
    """The server kills itself in `phase`, and the source or target agent is killed along with it."""
    with a_fleet() as fleet:
        fleet.environment["RM_SERVER_KILLAT"] = f"move-{phase}"
        doomed, agents = start(fleet), fleet.agents
        program = fleet.directory / "counter.py"
        program.write_text(PROGRAMS["counter.py"])
        count(fleet, "counter", [sys.executable, str(program)])
        source = get(fleet, "job/counter/primary/count")["status"]["node"]
        apply(fleet, "migration", "move", {"job": "counter/primary/count"}, killed=True)
        assert doomed.popen.wait() == -signal.SIGKILL
        del fleet.environment["RM_SERVER_KILLAT"]
        killed = [name for name in agents if victim and (name == source) == (victim == "source")]
        for name in killed:
            agents[name].popen.kill()
            agents[name].popen.wait()
        fleet.server()
        for name in killed:
            fleet.restart_agent(name)
        assert outcome(fleet, "move") == ("done", "")
        sequence = numbers(fleet, "counter", 2)
        assert sequence == list(range(1, len(sequence) + 1))
