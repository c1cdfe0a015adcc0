"""The whole output of a job, from the node that has it: by lines, time and attempt, also over restarts."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from typing import Any, TextIO

import pytest

from tests.support.fleet import COMMAND, Fleet, a_fleet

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
    """A job that has crashed once, and runs again."""
    with a_fleet() as made:
        made.server()
        made.first_agent = made.agent("mybox", "--capacity", "8")
        assert made.rmctl("wait", "node/mybox").code == 0
        assert made.rmctl("secret", "set", "door", "password", stdin="open sesame").code == 0
        password = {"PASSWORD": {"secret": "door", "key": "password"}}
        written = {"exec": ["test", "-f", "written"]}
        apply(made, "chatty", CRASHES_ONCE.format(lines=LINES), secretEnv=password, readiness=written)
        assert made.rmctl("wait", f"job/{JOB}", "--for=jsonpath={.status.attempt}=2").code == 0
        assert made.rmctl("wait", f"job/{JOB}").code == 0
        yield made


def apply(fleet: Fleet, name: str, program: str, **fields: Any) -> None:
    needs = {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare"}
    job = {"jobName": "main", "command": ["python3", "-c", program], "requirements": needs, **fields}
    document = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}}
    ran = fleet.rmctl("apply", "-f", "-", stdin=json.dumps({**document, "spec": {"pool": "default", "jobs": [job]}}))
    assert ran.code == 0, ran.err


def test_without_options_the_end_is_printed_and_how_much_more_there_is(fleet: Fleet) -> None:
    ran = fleet.rmctl("logs", JOB)
    assert ran.out.endswith("\nthe password is ***\n")
    assert len(ran.out) <= 64 * 1024
    assert ran.err.endswith(" MiB more: --since 1h, --all\n")


def test_every_line_of_an_attempt_can_be_printed(fleet: Fleet) -> None:
    lines = fleet.rmctl("logs", JOB, "--attempt", "1").out.splitlines()
    assert lines[:-1] == [f"line {number} of attempt 1" for number in range(LINES)]
    lines = fleet.rmctl("logs", JOB, "--tail", "150000").out.splitlines()
    assert (len(lines), lines[0]) == (150_000, f"line {LINES - 149_999} of attempt 2")


def test_all_attempts_follow_each_other(fleet: Fleet) -> None:
    lines = fleet.rmctl("logs", JOB, "--all").out.splitlines()
    titles = [line for line in lines if line.startswith("[rmctl: attempt ")]
    assert [title.split(",")[0] for title in titles] == ["[rmctl: attempt 1 on mybox", "[rmctl: attempt 2 on mybox"]
    assert len(lines) == 2 * (LINES + 1) + 2
    ends = fleet.rmctl("logs", JOB, "--all", "--tail", "1").out.splitlines()
    assert ends == [titles[0], "the password is ***", titles[1], "the password is ***"]


def test_the_output_says_how_much_of_it_was_removed(fleet: Fleet) -> None:
    """The job writes 8 MB, and its node keeps 1 MiB."""
    program = (
        "import time\nfor n in range(10**6): print(f'{n:07}', flush=n > 999_998)\n"
        "open('written', 'w').close(); time.sleep(3600)"
    )
    apply(fleet, "big", program, log={"keepMiB": 1}, readiness={"exec": ["test", "-f", "written"]})
    assert fleet.rmctl("wait", "job/big/primary/main").code == 0
    ran = fleet.rmctl("logs", "big", "--all")
    lines = ran.out.splitlines()
    assert lines == [f"{number:07}" for number in range(10**6 - len(lines), 10**6)]
    assert ran.err.startswith(f"rmctl: warning: {(10**6 - len(lines)) * 8 / 2**20:.1f} MiB of output is missing here")
    assert len(ran.err.splitlines()) == 1


def test_output_can_be_chosen_by_time(fleet: Fleet) -> None:
    ran = fleet.rmctl("logs", JOB, "--since", "1h")
    assert len(ran.out.splitlines()) == LINES + 1
    assert ran.err == "this is attempt 2 only; with the attempts before it: --all\n"
    ran = fleet.rmctl("logs", JOB, "--since", "2099-01-01T00:00:00Z")
    assert (ran.code, ran.out, ran.err) == (0, "", f"job/{JOB} has no output since then\n")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--since", "yesterday"], "yesterday"),
        (["--since", "2026-13-01"], "--since 2026-13-01: expected an RFC 3339 time"),
        (["--all", "--previous"], "--previous and --all cannot be combined"),
        (["-f", "--attempt", "1"], "-f and --attempt cannot be combined"),
    ],
)
def test_options_that_make_no_sense_are_refused(fleet: Fleet, words: list[str], message: str) -> None:
    ran = fleet.rmctl("logs", JOB, *words)
    assert (ran.code, message in ran.err) == (2, True), ran.err


def test_an_attempt_without_output_is_named(fleet: Fleet) -> None:
    ran = fleet.rmctl("logs", JOB, "--attempt", "7")
    assert (ran.code, "no output of attempt 7; there is that of 1, 2" in ran.err) == (3, True), ran.err


def test_a_follower_misses_nothing_while_the_agent_is_away(fleet: Fleet) -> None:
    """The agent is killed, and started again. The job writes on."""
    apply(fleet, "steady", "import time\nfor n in range(10**9): print(n, flush=True); time.sleep(0.02)")
    assert fleet.rmctl("wait", "job/steady/primary/main").code == 0
    line = [*COMMAND, "logs", "-f", "steady"]
    with subprocess.Popen(line, env=fleet.environment, stdout=subprocess.PIPE, text=True) as follower:
        seen = follow_over_restart(fleet, follower.stdout)
        follower.terminate()
    assert seen == list(range(seen[0], seen[0] + len(seen)))


def follow_over_restart(fleet: Fleet, output: TextIO) -> list[int]:
    seen = [int(output.readline())]
    fleet.first_agent.popen.kill()
    fleet.first_agent.popen.wait()
    ran = fleet.rmctl("logs", "steady", "--all")
    assert ran.err.startswith("rmctl: warning: mybox did not return any output")
    fleet.again("mybox", "--capacity", "8")
    at_restart = int(fleet.rmctl("logs", "steady", "--tail", "1").out)
    while seen[-1] <= at_restart + 50:
        seen.append(int(output.readline()))
    return seen


def test_a_follower_goes_on_with_the_next_attempt(fleet: Fleet) -> None:
    program = (
        "import os, sys, time\n"
        "number = os.environ['RM_ATTEMPT']; print('attempt', number, flush=True)\n"
        "time.sleep(5 if number == '1' else 1000); sys.exit(1)"
    )
    apply(fleet, "phoenix", program)
    assert fleet.rmctl("wait", "job/phoenix/primary/main").code == 0
    line = [*COMMAND, "logs", "-f", "phoenix"]
    with subprocess.Popen(line, env=fleet.environment, stdout=subprocess.PIPE, text=True) as follower:
        assert follower.stdout is not None
        assert [follower.stdout.readline() for _ in range(2)] == ["attempt 1\n", "attempt 2\n"]
        follower.terminate()


def test_the_output_of_two_nodes_is_joined(fleet: Fleet) -> None:
    fleet.agent("other", "--capacity", "1")
    for node in ("other", "mybox"):
        apply(fleet, "mover", f"print('on {node}')", node=node)
        ended = f"--for=jsonpath={{.status.lastExit.node}}={node}"
        assert fleet.rmctl("wait", "job/mover/primary/main", ended).code == 0
    assert fleet.rmctl("logs", "mover", "--all").out.splitlines()[1::2] == ["on other", "on mybox"]
    assert fleet.rmctl("cordon", "other").code == 0  # the other tests expect their jobs on mybox
