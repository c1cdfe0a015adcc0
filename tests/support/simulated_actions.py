"""One commit's runs of a GitHub Actions workflow, in which `test-e2e` needs `test` and is listed only after it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from itertools import count

from rmctl.controllers.providers.forge import CheckResults
from rmctl.controllers.providers.github_checks import current_checks, unpassed_runs

JOBS = ("lint", "test", "test-e2e")
_ids = count(1)


@dataclass
class Run:
    id: int = field(default_factory=lambda: next(_ids))
    attempt: int = 1
    conclusion: str | None = None
    jobs: dict[str, str | None] = field(default_factory=dict)
    """The conclusions of the listed jobs."""


class Workflow:
    def __init__(self) -> None:
        self.runs: list[Run] = []
        self.failing: set[str] = set(JOBS)
        """The jobs that have not passed, or are due to run again. Only the judge reads this."""

    @property
    def is_running(self) -> bool:
        return bool(self.runs) and self.runs[-1].conclusion is None

    def start(self) -> None:
        """Start a run, which cancels an unfinished one."""
        if self.is_running:
            old = self.runs[-1]
            old.jobs = {name: conclusion or "cancelled" for name, conclusion in old.jobs.items()}
            old.conclusion = "cancelled"
        self.runs.append(Run())
        self.failing = set(JOBS)

    def skip(self) -> None:
        """Add a run that skips every job, as one for a new label may."""
        if self.runs and not self.is_running:
            self.runs.append(Run(conclusion="skipped", jobs=dict.fromkeys(JOBS, "skipped")))

    def rerun(self, run_id: int) -> None:
        for run in self.runs:
            if run.id == run_id and run.conclusion == "failure":
                run.jobs = {name: conclusion for name, conclusion in run.jobs.items() if conclusion == "success"}
                run.attempt += 1
                run.conclusion = None

    def advance(self, failing: Collection[str]) -> None:
        """List or finish one job of each unfinished run, or else end the run."""
        for run in (run for run in self.runs if run.conclusion is None):
            name = next((name for name in JOBS if run.jobs.get(name) is None), None)
            if name is None:
                run.conclusion = "failure" if "failure" in run.jobs.values() else "success"
            elif name == "test-e2e" and run.jobs["test"] != "success":
                run.jobs[name] = "skipped"
            elif name not in run.jobs:
                run.jobs[name] = None
            elif name in failing:
                run.jobs[name] = "failure"
            else:
                run.jobs[name] = "success"
                if all(later.conclusion == "skipped" for later in self.runs if later.id > run.id):
                    self.failing.discard(name)

    def finish(self, failing: Collection[str]) -> None:
        while any(run.conclusion is None for run in self.runs):
            self.advance(failing)

    def results(self) -> CheckResults:
        """Return what the real adapter makes of GitHub's listings."""
        runs = [
            {"id": run.id, "check_suite_id": run.id, "workflow_id": 1, "event": "pull_request", "name": "CI"}
            | {"run_attempt": run.attempt, "created_at": "2027-01-01T00:00:00Z", **_state(run.conclusion)}
            for run in self.runs
        ]
        jobs = [
            {"id": 0, "name": name, "check_suite": {"id": run.id}, **_state(conclusion)}
            for run in self.runs
            for name, conclusion in run.jobs.items()
        ]
        return CheckResults(current_checks(jobs, runs), unpassed_runs(runs))


def _state(conclusion: str | None) -> dict[str, str | None]:
    return {"status": "completed" if conclusion else "in_progress", "conclusion": conclusion}
