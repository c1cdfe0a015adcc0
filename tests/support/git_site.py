"""A real Git repository laid out like a forge's, and a clone of it."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

IDENTITY = ("-c", "user.name=Ada", "-c", "user.email=ada@example.com", "-c", "init.defaultBranch=main")
PAGE = "page.txt"


def git(directory: Path, *args: str) -> str:
    """Run git and return its output. Raises CalledProcessError."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    result = subprocess.run(
        ["git", "-C", str(directory), *IDENTITY, *args], env=environment, capture_output=True, text=True, check=True
    )
    return result.stdout.strip()


class Site:
    """`origin` is the upstream repository. `clone` has not fetched any of its pull requests."""

    def __init__(self, directory: Path) -> None:
        self.origin, self.clone, self._scratch = directory / "origin.git", directory / "site", directory / "desk"
        self._scratch.mkdir(parents=True)
        git(directory, "init", "--quiet", "--bare", str(self.origin))
        git(self._scratch, "init", "--quiet")
        git(self._scratch, "commit", "--quiet", "--allow-empty", "-m", "begin")
        git(self._scratch, "push", "--quiet", str(self.origin), "HEAD:refs/heads/main")
        git(directory, "clone", "--quiet", str(self.origin), str(self.clone))

    def push(self, number: int, text: str) -> str:
        """Push a commit that writes `text` to the page as a pull request's new head, and return its SHA."""
        (self._scratch / PAGE).write_text(text)
        git(self._scratch, "add", PAGE)
        git(self._scratch, "commit", "--quiet", "-m", text)
        git(self._scratch, "push", "--quiet", "--force", str(self.origin), f"HEAD:refs/pull/{number}/head")
        return git(self._scratch, "rev-parse", "HEAD")

    @property
    def worktrees(self) -> list[Path]:
        """The registered worktrees, excluding the clone itself, even if their directories no longer exist."""
        lines = git(self.clone, "worktree", "list", "--porcelain").splitlines()
        return [Path(line.removeprefix("worktree ")) for line in lines if line.startswith("worktree ")][1:]
