"""A sample of the crash tests: a few kill points from each story and from a job start."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.agent_side import trials
from tests.crash.running import run_crash_tests
from tests.crash.shim_side import count_start_lines, trial
from tests.support.agent_world import a_world

pytestmark = pytest.mark.slow


@pytest.mark.req("T30", "T37")
@pytest.mark.timeout(900)  # half a minute of CPU time, on cores that it shares with other tests
def test_a_server_killed_at_any_point_recovers_without_loss_or_duplication() -> None:
    """Tests every 24th write. `./dev suite crash` and `./dev night` test all of them."""
    result = run_crash_tests("24", "3", "--coarse")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.anyio
async def test_an_agent_killed_during_a_start_starts_the_job_exactly_once(tmp_path: Path) -> None:
    failures = {line: problem async for line, problem in trials(tmp_path, 150, 75) if problem}
    assert failures == {}


@pytest.mark.anyio
async def test_a_job_starts_once_or_exits_if_its_shim_is_killed_during_the_start(tmp_path: Path) -> None:
    """Always includes the last lines, between the start of the job and the report to the agent."""
    async with a_world(tmp_path) as world:
        count = await count_start_lines(world)
        lines = [count // 2, *range(count - 24, count + 1, 8)]
        failures = {line: problem for line in lines if (problem := await trial(world, line))}
    assert failures == {}
