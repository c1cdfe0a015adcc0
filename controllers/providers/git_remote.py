"""Builds and pushes commits without checking anything out.

Each operation has a new bare repository, which reads no configuration file. So a branch's attributes can name no filter
or driver, and neither a crash nor a second server can leave a clone in a bad state.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from rmctl.controllers.providers.git_worktrees import GitResult, Login, run_git
from rmctl.resources.records.effect import Applied, Rejected, Unknown

NAME = "rmctl"
EMAIL = "rmctl@noreply.invalid"
MIN_GIT_VERSION = "2.38"
USAGE_ERROR = 129
MAX_DIFF_BYTES = 1024 * 1024
NO_FILE = "000000"


class GitFailed(Exception):
    """The message has Git's error."""


class MergeConflict(GitFailed):
    pass


@dataclass(frozen=True)
class Recipe:
    """Everything that determines a commit's SHA. It either merges the commit `base`, or applies `patch`."""

    parent: str
    message: str
    date: int
    base: str = ""
    patch: bytes = b""


class Change(NamedTuple):
    """A path that differs from the parent commit. A missing side has the mode 000000."""

    path: str
    old_mode: str
    new_mode: str
    old_blob: str = ""

    @property
    def original(self) -> str:
        """The parent's entry, as `list_files` has it. Empty for a new file."""
        return "" if self.old_mode == NO_FILE else f"{self.old_mode} blob {self.old_blob}"


class Built(NamedTuple):
    """What a patch has really done, whatever it claims. `diff` has no context, and is cut at MAX_DIFF_BYTES."""

    sha: str
    changes: tuple[Change, ...] = ()
    size_bytes: int = 0
    diff: bytes = b""


@dataclass(frozen=True)
class GitRemote:
    """A repository on the site of `login`. Methods block, and raise GitFailed."""

    login: Login
    repository: str

    def export(self, commit: str, directory: Path) -> None:
        """Write a commit and its files, without their history, to a pack file in the directory."""
        with self._clone() as clone:
            clone.fetch("--depth=1", commit)
            clone.git("update-ref", "refs/heads/export", commit)
            clone.git("pack-objects", "--quiet", "--all", str(directory / "commit"))

    def list_files(self, commit: str) -> dict[str, str]:
        """Return the mode, type and ID of each file, by path."""
        with self._clone() as clone:
            clone.git("fetch", "--quiet", "--no-tags", "--depth=1", "--filter=blob:none", "--", "origin", commit)
            lines = [line.partition("\t") for line in clone.git("ls-tree", "-r", "-z", commit).split("\0")[:-1]]
        return {path: entry for entry, _, path in lines}

    def build(self, recipe: Recipe) -> Built:
        with self._clone() as clone:
            sha = clone.commit(recipe)
            return Built(sha) if recipe.base else clone.inspect(recipe.parent, sha)

    def push(self, recipe: Recipe, sha: str, repository: str, branch: str) -> Applied | Rejected | Unknown:
        """Build `sha` again, and push it only if the branch is still at its parent. Does not raise GitFailed."""
        ref = f"refs/heads/{branch}"
        try:
            with self._clone() as clone:
                clone.commit(recipe)
                lease = f"--force-with-lease={ref}:{recipe.parent}"
                pushed = clone.run("push", "--quiet", lease, self._url(repository), f"{sha}:{ref}")
        except GitFailed as error:
            return Rejected(str(error))
        if pushed.code < 0:
            return Unknown(pushed.error)
        return Rejected(pushed.error) if pushed.code else Applied(sha)

    def _url(self, repository: str) -> str:
        return f"{self.login.site}/{repository}.git"

    @contextmanager
    def _clone(self) -> Iterator[_Clone]:
        with tempfile.TemporaryDirectory(prefix="rmctl-git-") as directory:
            clone = _Clone(directory, self.login)
            clone.git("init", "--quiet", "--bare", "--template=")
            clone.git("config", "http.followRedirects", "false")  # the token would follow too
            clone.git("remote", "add", "origin", self._url(self.repository))
            yield clone


@dataclass(frozen=True)
class _Clone:
    directory: str
    login: Login

    def commit(self, recipe: Recipe) -> str:
        parents = ["-p", recipe.parent]
        if recipe.base:
            parents += ["-p", recipe.base]
            tree = self._merge(recipe.parent, recipe.base)
        else:
            tree = self._apply(recipe.parent, recipe.patch)
        identity = {"NAME": NAME, "EMAIL": EMAIL, "DATE": f"@{recipe.date} +0000"}
        variables = {f"GIT_{role}_{key}": value for role in ("AUTHOR", "COMMITTER") for key, value in identity.items()}
        return self.git("commit-tree", *parents, "-m", recipe.message, tree, **variables)

    def _merge(self, head: str, base: str) -> str:
        self.fetch("--filter=blob:none", head, base)  # Git fetches the files that both sides have changed
        merged = self.run("merge-tree", "--write-tree", head, base)
        if merged.code == 1:
            raise MergeConflict
        if merged.code == USAGE_ERROR:
            raise GitFailed(f"the server needs Git {MIN_GIT_VERSION} or newer")
        if merged.code:
            raise GitFailed(f"git merge-tree: {merged.error}")
        return merged.out

    def _apply(self, head: str, patch: bytes) -> str:
        self.fetch("--depth=1", head)
        Path(self.directory, "patch").write_bytes(patch)
        self.git("read-tree", head)
        self.git("apply", "--cached", "--whitespace=nowarn", "patch")
        return self.git("write-tree")

    def inspect(self, parent: str, sha: str) -> Built:
        fields = self.git("diff-tree", "-r", "-z", parent, sha).split("\0")[:-1]
        changes = []
        for header, path in zip(fields[::2], fields[1::2], strict=True):
            old_mode, new_mode, old_blob, *_ = header.removeprefix(":").split()
            changes.append(Change(path, old_mode, new_mode, old_blob))
        self.git("diff-tree", "--text", "--unified=0", "--output=changes", parent, sha)  # a binary patch is compressed
        diff = Path(self.directory, "changes")
        with diff.open("rb") as file:
            return Built(sha, tuple(changes), diff.stat().st_size, file.read(MAX_DIFF_BYTES))

    def fetch(self, extent: str, *commits: str) -> None:
        self.git("fetch", "--quiet", "--no-tags", extent, "--", "origin", *commits)

    def git(self, *args: str, **variables: str) -> str:
        result = self.run(*args, **variables)
        if result.code:
            raise GitFailed(f"git {args[0]}: {result.error}")
        return result.out

    def run(self, *args: str, **variables: str) -> GitResult:
        isolated = {"HOME": self.directory, "XDG_CONFIG_HOME": self.directory, "GIT_CONFIG_NOSYSTEM": "1"}
        return run_git(self.directory, *args, login=self.login, variables=isolated | variables)
