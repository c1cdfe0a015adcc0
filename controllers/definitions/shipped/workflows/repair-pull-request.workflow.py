"""The default pull request repair workflow, which reruns the failed checks."""

from __future__ import annotations

import os
from functools import partial

from rmctl import Spec, WorkflowContext, workflow
from rmctl.github import API, connected


class RepairInput(Spec):
    """The pull request to repair, and its head commit."""

    repository: str
    number: int
    head_sha: str
    credential: str = "GITHUB_TOKEN"
    worktree: str | None = None


@workflow("repair-pull-request", input=RepairInput)
async def repair(ctx: WorkflowContext, pull: RepairInput) -> dict[str, int]:
    async with connected(os.environ.get(pull.credential), os.environ.get("GITHUB_API_URL", API)) as github:
        failed = await ctx.step("failed", lambda: github.failed_runs(pull.repository, pull.head_sha))
        for run in failed:
            await ctx.step(f"rerun {run}", partial(github.rerun, pull.repository, run))
    return {"rerun": len(failed)}
