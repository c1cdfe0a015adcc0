"""A sample of the crash tests: some kills of each story, and at a few lines of a job start."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.agent_side import trials
from tests.crash.running import run_crash_tests
from tests.crash.shim_side import lines_of_a_start, trial
from tests.support.agent_world import a_world

pytestmark = pytest.mark.slow


@pytest.mark.req("T30", "T37")
def test_a_server_killed_anywhere_carries_on_and_loses_and_doubles_nothing() -> None:
    """Every sixth state; `./dev crash` tries all of them."""
    ran = run_crash_tests("6", "3")
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.anyio
async def test_an_agent_killed_at_a_line_of_a_start_starts_the_job_once(tmp_path: Path) -> None:
    wrong = {line: problem async for line, problem in trials(tmp_path, 150, 75) if problem}
    assert wrong == {}


@pytest.mark.anyio
async def test_a_shim_killed_at_a_line_of_a_start_starts_the_job_once_or_it_has_ended(tmp_path: Path) -> None:
    """Always includes the last lines, between the start of the job and the report to the agent."""
    async with a_world(tmp_path) as world:
        count = await lines_of_a_start(world)
        lines = [count // 2, *range(count - 24, count + 1, 8)]
        wrong = {line: problem for line in lines if (problem := await trial(world, line))}
    assert wrong == {}
