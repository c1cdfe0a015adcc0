"""The kind `commit-check`: with a run that the test finishes, and on a server that runs the workflow."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from rmctl.testing import Trial

if TYPE_CHECKING:
    from tests.compatibility.conftest import Workplace

FILE = Path(__file__).parent / ".rm" / "resource-managers" / "commit-check.resource_manager.py"


def git(*words: str | Path) -> str:
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com")
    return subprocess.run(["git", *identity, *words], check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A clone whose one commit has a page of three words."""
    git("init", "--quiet", "--bare", "-b", "main", tmp_path / "origin.git")
    git("clone", "--quiet", tmp_path / "origin.git", tmp_path / "site")
    (tmp_path / "site" / "page.txt").write_text("hello to you")
    git("-C", tmp_path / "site", "add", "page.txt")
    git("-C", tmp_path / "site", "commit", "--quiet", "-m", "Say hello")
    git("-C", tmp_path / "site", "push", "--quiet", "origin", "HEAD:refs/heads/main")
    return tmp_path / "site"


def test_a_run_gets_a_worktree_that_is_removed_after_it(clone: Path) -> None:
    sha = git("-C", clone, "rev-parse", "HEAD")
    with Trial(FILE) as trial:
        trial.apply("page", {"checkout": str(clone), "sha": sha})
        trial.run()
        (run,) = trial.runs("page")
        worktree = Path(run.input["worktree"])
        assert (run.key, run.workflow, run.state) == (f"check:{sha}", "check-commit", "pending")
        assert (worktree / "page.txt").read_text() == "hello to you"
        trial.interrupt("page", run.key)
        trial.run_for(60)
        assert [one.attempt for one in trial.runs("page")][-1] == 2
        trial.finish("page", run.key, {"words": 3})
        trial.run_for(60)
        seen = trial.get("page")
        assert seen is not None
        assert (seen.condition("Ready"), seen.status["words"], seen.finalizers) == ("True/Checked", 3, ())
        assert not worktree.exists()


def test_a_run_that_fails_is_reported(clone: Path) -> None:
    sha = git("-C", clone, "rev-parse", "HEAD")
    with Trial(FILE) as trial:
        trial.apply("page", {"checkout": str(clone), "sha": sha})
        trial.run()
        trial.fail("page", f"check:{sha}", "the page is empty")
        trial.run()
        seen = trial.get("page")
        assert seen is not None
        assert [(one.reason, one.message) for one in seen.conditions if one.type == "Ready"] == [
            ("Failed", "the page is empty")
        ]


@pytest.mark.slow
def test_a_server_runs_the_workflow(workplace: Workplace, clone: Path) -> None:
    sha = git("-C", clone, "rev-parse", "HEAD")
    workplace.start("rmctl", "server")
    manifest = {
        "apiVersion": "rmctl/v1",
        "kind": "commit-check",
        "metadata": {"name": "page"},
        "spec": {"checkout": str(clone), "sha": sha},
    }
    (workplace.directory / "page.json").write_text(json.dumps(manifest))
    workplace.run("rmctl", "apply", "-f", "page.json", "--wait")
    found = json.loads(workplace.run("rmctl", "get", "commit-check", "page", "-o", "json"))
    assert (found["status"]["words"], found["status"]["checked"]) == (3, sha)
    assert "check-commit" in workplace.run("rmctl", "runs")
    workplace.run("rmctl", "delete", "commit-check/page")
