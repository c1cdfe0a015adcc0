"""Reading a job's full logs from its node: by line count, time and attempt, and across restarts."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from typing import Any, TextIO

import pytest

from tests.support.cli_runs import CliResult
from tests.support.fleet import COMMAND, Fleet, a_fleet
from tests.support.waiting import until

LINES = 200_000
CRASHES_ONCE = """
import os, sys, time
for number in range({lines}): print("line", number, "of attempt", os.environ["RM_ATTEMPT"])
print("the password is", os.environ["PASSWORD"], flush=True)
if os.environ["RM_ATTEMPT"] == "1": sys.exit(1)
open("written", "w").close()
time.sleep(3600)
"""
JOB = "chatty/primary/main"


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    """A fleet with a job that has crashed once and is running again."""
    with a_fleet() as fleet:
        fleet.server()
        fleet.first_agent = fleet.agent("mybox", "--capacity", "8")
        assert fleet.rmctl("wait", "node/mybox").code == 0
        assert fleet.rmctl("secret", "set", "door", "password", stdin="open sesame").code == 0
        password = {"PASSWORD": {"secret": "door", "key": "password"}}
        written = {"exec": ["test", "-f", "written"]}
        apply(fleet, "chatty", CRASHES_ONCE.format(lines=LINES), secretEnv=password, readiness=written)
        assert fleet.rmctl("wait", f"job/{JOB}", "--for=jsonpath={.status.attempt}=2").code == 0
        assert fleet.rmctl("wait", f"job/{JOB}").code == 0
        yield fleet


def apply(fleet: Fleet, name: str, program: str, **fields: Any) -> None:
    requirements = {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare"}
    job = {"jobName": "main", "command": ["python3", "-c", program], "requirements": requirements, **fields}
    document = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}}
    result = fleet.rmctl("apply", "-f", "-", stdin=json.dumps({**document, "spec": {"pool": "default", "jobs": [job]}}))
    assert result.code == 0, result.err
    fleet.await_creation(f"job/{name}/primary/main")


def test_logs_prints_the_tail_and_the_remaining_size_by_default(fleet: Fleet) -> None:
    result = fleet.rmctl("logs", JOB)
    assert result.out.endswith("\nthe password is ***\n")
    assert len(result.out) <= 64 * 1024
    assert result.err.endswith(" MiB more available with --since 1h or --all\n")


def test_every_line_of_an_attempt_can_be_printed(fleet: Fleet) -> None:
    lines = fleet.rmctl("logs", JOB, "--attempt", "1").out.splitlines()
    assert lines[:-1] == [f"line {number} of attempt 1" for number in range(LINES)]
    lines = fleet.rmctl("logs", JOB, "--tail", "150000").out.splitlines()
    assert (len(lines), lines[0]) == (150_000, f"line {LINES - 149_999} of attempt 2")


def test_all_attempts_are_printed_in_order(fleet: Fleet) -> None:
    lines = fleet.rmctl("logs", JOB, "--all").out.splitlines()
    titles = [line for line in lines if line.startswith("[rmctl: attempt ")]
    assert [title.split(",")[0] for title in titles] == ["[rmctl: attempt 1 on mybox", "[rmctl: attempt 2 on mybox"]
    assert len(lines) == 2 * (LINES + 1) + 2
    tails = fleet.rmctl("logs", JOB, "--all", "--tail", "1").out.splitlines()
    assert tails == [titles[0], "the password is ***", titles[1], "the password is ***"]


def test_logs_warns_how_much_output_was_discarded(fleet: Fleet) -> None:
    """The job writes 8 MB, and its node retains 1 MiB."""
    program = (
        "import time\nfor n in range(10**6): print(f'{n:07}', flush=n > 999_998)\n"
        "open('written', 'w').close(); time.sleep(3600)"
    )
    apply(fleet, "big", program, log={"keepMiB": 1}, readiness={"exec": ["test", "-f", "written"]})
    assert fleet.rmctl("wait", "job/big/primary/main").code == 0
    result = fleet.rmctl("logs", "big", "--all")
    lines = result.out.splitlines()
    assert lines == [f"{number:07}" for number in range(10**6 - len(lines), 10**6)]
    assert result.err.startswith(
        f"rmctl: warning: {(10**6 - len(lines)) * 8 / 2**20:.1f} MiB of output is missing here"
    )
    assert len(result.err.splitlines()) == 1


def test_output_can_be_filtered_by_time(fleet: Fleet) -> None:
    result = fleet.rmctl("logs", JOB, "--since", "1h")
    assert len(result.out.splitlines()) == LINES + 1
    assert result.err == "showing only attempt 2 of generation 1; use --all to include earlier attempts\n"
    result = fleet.rmctl("logs", JOB, "--since", "2099-01-01T00:00:00Z")
    assert (result.code, result.out, result.err) == (0, "", f"job/{JOB} has no output in that period\n")


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--since", "yesterday"], "yesterday"),
        (["--since", "2026-13-01"], "--since 2026-13-01: expected an RFC 3339 time"),
        (["--all", "--previous"], "--previous and --all cannot be combined"),
        (["-f", "--attempt", "1"], "-f and --attempt cannot be combined"),
    ],
)
def test_invalid_options_are_rejected(fleet: Fleet, args: list[str], message: str) -> None:
    result = fleet.rmctl("logs", JOB, *args)
    assert (result.code, message in result.err) == (2, True), result.err


def test_an_unknown_attempt_lists_the_available_ones(fleet: Fleet) -> None:
    result = fleet.rmctl("logs", JOB, "--attempt", "7")
    assert (result.code, "no output for attempt 7; available: 1, 2" in result.err) == (3, True), result.err


def test_following_logs_misses_nothing_across_an_agent_restart(fleet: Fleet) -> None:
    """The job keeps writing while the agent is killed and restarted."""
    apply(fleet, "steady", "import time\nfor n in range(10**9): print(n, flush=True); time.sleep(0.02)")
    assert fleet.rmctl("wait", "job/steady/primary/main").code == 0
    command = [*COMMAND, "logs", "-f", "steady"]
    with subprocess.Popen(command, env=fleet.environment, stdout=subprocess.PIPE, text=True) as follower:
        seen = follow_over_restart(fleet, follower.stdout)
        follower.terminate()
    assert seen == list(range(seen[0], seen[0] + len(seen)))


def follow_over_restart(fleet: Fleet, output: TextIO) -> list[int]:
    seen = [int(output.readline())]
    fleet.first_agent.popen.kill()
    fleet.first_agent.popen.wait()
    result = fleet.rmctl("logs", "steady", "--all")
    assert result.err.startswith("rmctl: warning: mybox did not return any output")
    fleet.restart_agent("mybox", "--capacity", "8")
    at_restart = int(fleet.rmctl("logs", "steady", "--tail", "1").out)
    while seen[-1] <= at_restart + 50:
        seen.append(int(output.readline()))
    return seen


def test_following_logs_continues_with_the_next_attempt(fleet: Fleet) -> None:
    program = (
        "import os, sys, time\n"
        "number = os.environ['RM_ATTEMPT']; print('attempt', number, flush=True)\n"
        "time.sleep(5 if number == '1' else 1000); sys.exit(1)"
    )
    apply(fleet, "phoenix", program)
    assert fleet.rmctl("wait", "job/phoenix/primary/main").code == 0
    command = [*COMMAND, "logs", "-f", "phoenix"]
    with subprocess.Popen(command, env=fleet.environment, stdout=subprocess.PIPE, text=True) as follower:
        assert follower.stdout is not None
        assert [follower.stdout.readline() for _ in range(2)] == ["attempt 1\n", "attempt 2\n"]
        follower.terminate()


def test_output_from_two_nodes_is_concatenated(fleet: Fleet) -> None:
    fleet.agent("other", "--capacity", "1")
    for node in ("other", "mybox"):
        apply(fleet, "mover", f"print('on {node}')", node=node)
        ended = f"--for=jsonpath={{.status.lastExit.node}}={node}"
        assert fleet.rmctl("wait", "job/mover/primary/main", ended).code == 0
    assert fleet.rmctl("logs", "mover", "--all").out.splitlines()[1::2] == ["on other", "on mybox"]
    assert fleet.rmctl("cordon", "other").code == 0  # the other tests expect their jobs on mybox


def test_members_are_merged_in_the_order_in_which_they_wrote(fleet: Fleet) -> None:
    """The members take turns, so only times that are much finer than a second restore the order."""
    turn = fleet.directory / "turn"
    turn.write_text("")
    program = f"""
import os, time
for number in range(int(os.environ["RM_MEMBER"]), 7, 2):
    while os.path.getsize({str(turn)!r}) < number - 1: time.sleep(0.01)
    print(number, flush=True)
    time.sleep(0.15)
    with open({str(turn)!r}, "a") as file: file.write(".")
"""
    apply(fleet, "turns", program, count=2)
    assert fleet.rmctl("wait", "bundle/turns", "--for=completed").code == 0
    lines = [
        line.split() for line in fleet.rmctl("logs", "turns/main", "--all-members", "--timestamps").out.splitlines()
    ]
    assert [line[1:] for line in lines] == [[f"[turns/primary/main{'-2' * (1 - n % 2)}]", str(n)] for n in range(1, 7)]
    assert fleet.rmctl("logs", "turns/main", "--until", lines[3][0]) == (0, "1\n3\n", "")


def test_output_of_a_replaced_generation_is_named_as_such(fleet: Fleet) -> None:
    apply(fleet, "versions", "print('broken', flush=True); import time; time.sleep(3600)")
    until(lambda: fleet.rmctl("logs", "versions").out, bool)
    apply(fleet, "versions", "import time; time.sleep(3600)")
    assert fleet.rmctl("wait", "bundle/versions").code == 0
    note = "this output is from attempt 1 of generation 1, not from the current attempt 1 of generation 2"
    assert fleet.rmctl("logs", "versions") == (0, "broken\n", f"job/versions/primary/main: {note}\n")
    heading = "Last output from attempt 1 of generation 1 (before the last update or restart)\n  | broken\n"
    until(lambda: fleet.rmctl("why", "versions/main").out, lambda text: heading in text)

    apply(fleet, "versions", "print('fixed', flush=True); import time; time.sleep(3600)")
    lines = until(lambda: fleet.rmctl("logs", "versions", "--all").out, lambda text: "fixed" in text).splitlines()
    assert [line.partition(", from ")[0] for line in lines[::2]] == [
        f"[rmctl: attempt 1 on mybox, generation {generation}" for generation in (1, 3)
    ]


def test_a_plan_counts_on_the_port_of_a_pruned_bundle(fleet: Fleet) -> None:
    def run(name: str, *args: str) -> CliResult:
        job = {"jobName": "main", "command": ["sleep", "3600"], "requirements": {"requiredHostPorts": ["18477/tcp"]}}
        metadata = {"name": name, "labels": {"app": "renamed"}}
        document = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": metadata, "spec": {"jobs": [job]}}
        return fleet.rmctl(*args, "-f", "-", stdin=json.dumps(document))

    prune = ("--prune", "-l", "app=renamed")
    assert run("before", "apply", "--wait").code == 0
    plan = run("after", "plan", *prune)
    assert (run("after", "plan").code, plan.code, plan.err) == (6, 0, f"Next: rmctl apply -f - {' '.join(prune)}\n")
    assert plan.out.endswith("bundle/before would be pruned\nstops: before/primary/main\n")
    assert run("after", "apply", "--wait", *prune).code == 0
    assert fleet.rmctl("get", "bundles", "-l", "app=renamed", "-o", "name").out == "bundle/after\n"
