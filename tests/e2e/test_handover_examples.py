"""The programs of the handover page and of the demo count on while a real server moves them."""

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

PAGE = (ROOT / "docs" / "handover.md").read_text(encoding="utf-8")
BLOCKS = runpy.run_path(str(ROOT / "docs" / "page_commands.py"))["blocks"](PAGE)
PROGRAMS = {block.argument: block.text for block in BLOCKS}


def demo_command() -> list[str]:
    document = YAML(typ="safe", pure=True).load((ROOT / "examples" / "07-handover.yaml").read_text())
    command: list[str] = document["spec"]["jobs"][0]["command"]
    return command


def start(fleet: Fleet) -> dict[str, Process]:
    """Start a server and two agents. A busy machine aborts no move."""
    fleet.server()
    agents = {name: fleet.agent(name, "--capacity", "4", "--no-gpus") for name in ("node-a", "node-b")}
    patient = fleet.rmctl("patch", "pool/default", "--patch", '{"spec": {"migration": {"cutoverMs": 600000}}}')
    assert patient.code == 0, patient.err
    return agents


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as made:
        start(made)
        yield made


def get(fleet: Fleet, name: str) -> dict[str, Any]:
    found = fleet.rmctl("get", name, "-o", "json")
    assert found.code == 0, found.err
    return json.loads(found.out)


def apply(fleet: Fleet, kind: str, name: str, spec: dict[str, object], *flags: str, killed: bool = False) -> None:
    """With `killed` the server may kill itself before it answers: the first phases are committed with the request."""
    document = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    ran = fleet.rmctl("apply", "-f", "-", *flags, stdin=json.dumps(document))
    assert ran.code == 0 or (killed and ran.code == UNREACHABLE), ran.out + ran.err


def count(fleet: Fleet, name: str, command: list[str]) -> None:
    """Run a counter until it is ready."""
    job = {
        "jobName": "count",
        "command": command,
        "env": {"PYTHONPATH": str(ROOT)},
        "migrationStrategy": "handover",
        "requirements": {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare"},
    }
    apply(fleet, "bundle", name, {"pool": "default", "jobs": [job]}, "--wait")


def outcome(fleet: Fleet, migration: str) -> tuple[str, str]:
    """Wait until a migration is over. Returns its outcome and the reason."""
    status = until(lambda: get(fleet, f"migration/{migration}")["status"], lambda status: status.get("outcome"))
    return status["outcome"], status.get("reason", "")


def numbers(fleet: Fleet, name: str, instances: int) -> list[int]:
    """What so many instances have put out, in the order in which they started, once the last one has begun."""
    uid = get(fleet, f"job/{name}/primary/count")["metadata"]["uid"]

    def read() -> list[str]:
        logs = fleet.folder.glob(f"agents/*/instances/{uid}.*/log")
        return [log.read_text() for log in sorted(logs, key=lambda log: int(log.parent.name.rpartition(".")[2]))]

    found = until(read, lambda texts: len(texts) == instances and texts[-1])
    return [int(number) for text in found for number in text.split()]


@pytest.mark.req("F316", "F317", "F318", "F319", "F408")
@pytest.mark.parametrize("example", ["counter.py", "counter.pl", "demo"])
def test_a_counter_that_moves_twice_leaves_no_gap_and_no_repeat(fleet: Fleet, example: str):
    program, name = fleet.folder / example, example.replace(".", "-")
    program.write_text(PROGRAMS.get(example, ""))
    interpreter = "perl" if example.endswith(".pl") else sys.executable
    count(fleet, name, demo_command() if example == "demo" else [interpreter, str(program)])
    for _ in range(2):
        moved = fleet.rmctl("migrate", f"{name}/count")
        assert moved.code == 0, moved.err
    found = numbers(fleet, name, 3)
    assert found == list(range(1, len(found) + 1))


@pytest.mark.parametrize("victim", ["", "source", "target"])
@pytest.mark.parametrize("phase", ["startingTarget", "awaitingTarget", "cutover", "stoppingSource", "done"])
def test_a_handover_goes_on_after_a_kill_in_any_phase(phase: str, victim: str):
    """The server kills itself in the phase, and the agent of one of both instances is killed together with it."""
    with a_fleet() as fleet:
        agents = start(fleet)
        program = fleet.folder / "counter.py"
        program.write_text(PROGRAMS["counter.py"])
        count(fleet, "counter", [sys.executable, str(program)])
        source = get(fleet, "job/counter/primary/count")["status"]["node"]
        assert fleet.rmctl("server", "stop").code == 0
        fleet.environment["RM_SERVER_KILLAT"] = f"move-{phase}"
        doomed = fleet.server()
        apply(fleet, "migration", "move", {"job": "counter/primary/count"}, killed=True)
        assert doomed.popen.wait() == -signal.SIGKILL
        del fleet.environment["RM_SERVER_KILLAT"]
        killed = [name for name in agents if victim and (name == source) == (victim == "source")]
        for name in killed:
            agents[name].popen.kill()
            agents[name].popen.wait()
        fleet.server()
        for name in killed:
            fleet.again(name)
        assert outcome(fleet, "move") == ("done", "")
        found = numbers(fleet, "counter", 2)
        assert found == list(range(1, len(found) + 1))
