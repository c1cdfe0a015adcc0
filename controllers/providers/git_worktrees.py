"""Git worktrees of a clone on this machine: seen, made at a commit, and removed."""

from __future__ import annotations

import base64
import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from rmctl.resources.durations import format_duration
from rmctl.resources.records.effect import Absent, Applied, Rejected

GIT_SECONDS = 150.0
MAX_WORDS = 600
REMOTE = "origin"
SETTINGS = {
    "core.hooksPath": "/dev/null",
    "core.fsmonitor": "false",
    "core.askPass": "",
    "gc.auto": "0",
    "maintenance.auto": "false",
    # a definition's address space has a limit, and git would map a whole pack into it
    "core.packedGitWindowSize": "16m",
    "core.packedGitLimit": "128m",
    "pack.threads": "1",
}
QUIET = {
    "GIT_TERMINAL_PROMPT": "0",
    "GIT_ASKPASS": "",
    "SSH_ASKPASS_REQUIRE": "never",
    "GCM_INTERACTIVE": "never",
    "LC_ALL": "C",
}
USER_IN_ADDRESS = re.compile(r"(?<=://)[^/@\s]+@")


class Login(NamedTuple):
    """A token for `site`, such as `https://github.com`. It is sent to no other host."""

    site: str
    token: str


class GitResult(NamedTuple):
    code: int
    out: str
    words: str
    """The error, on one line of bounded length."""


def beside(clone: str, name: str) -> str:
    """The path of a worktree: in a folder of its own beside the clone."""
    folder = Path(clone)
    return str(folder.with_name(f"{folder.name}.worktrees") / name)


def clone_problem(clone: str) -> str | None:
    """Why a path is not a clone, or None. A folder inside of a clone is not one."""
    if not _is_folder(clone):
        return "there is no such folder"
    found = _git(clone, "rev-parse", "--git-dir")
    return found.words if found.code else None


def observe(clone: str, path: str, sha: str) -> Applied | Absent:
    """Applied if the worktree exists, belongs to the clone, is at this commit, and has no changes."""
    if not _is_folder(path):
        return Absent()
    where = ("rev-parse", "--path-format=absolute", "--git-common-dir")
    mine, its = _git(clone, *where), _git(path, *where)
    head = _git(path, "rev-parse", "--verify", "HEAD")
    changed = _git(path, "status", "--porcelain")
    right = (its.out, head.out) == (mine.out, sha) and not any(one.code for one in (mine, its, head, changed))
    return Applied(path) if right and not changed.out else Absent()


def make(clone: str, path: str, sha: str, *, ref: str, login: Login | None = None) -> Applied | Rejected:
    """Create a worktree at this commit, replacing whatever is at the path. Fetches `ref` if the commit is missing."""
    there = ("cat-file", "-e", f"{sha}^{{commit}}")
    if _git(clone, *there, login=login).code:
        remotes = _git(clone, "remote").out.split()
        remote = remotes[0] if len(remotes) == 1 else REMOTE
        if remote not in remotes:
            found = ", ".join(remotes) or "none"
            return Rejected(f"{clone} has no remote {REMOTE} to fetch {ref} from; its remotes: {found}", "CannotFetch")
        options = ("--quiet", "--no-tags", "--no-write-fetch-head", "--no-recurse-submodules")
        fetched = _git(clone, "fetch", *options, remote, ref, login=login)
        if fetched.code:
            return Rejected(f"git fetch {remote} {ref}: {fetched.words}", "CannotFetch")
        if _git(clone, *there).code:
            return Rejected(f"{remote} has no commit {sha} behind {ref}", "NoCommit")
    left = _clear(clone, path)
    if left:
        return Rejected(left, "InTheWay")
    added = _git(clone, "worktree", "add", "--force", "--detach", path, sha, login=login)
    return Rejected(f"git worktree add: {added.words}", "CannotAdd") if added.code else Applied(path)


def observe_removal(clone: str, path: str) -> Applied | Absent:
    """Applied if neither the folder nor the clone's entry exists any more."""
    there = os.path.lexists(path) or _known(clone, path)
    return Absent() if there else Applied(path)


def remove(clone: str, path: str) -> Applied | Rejected:
    """Remove the worktree with all changes in it, even if the clone is gone."""
    left = _clear(clone, path)
    if left:
        return Rejected(left, "CannotRemove")
    with suppress(OSError):
        Path(path).parent.rmdir()
    return Applied(path)


def _clear(clone: str, path: str) -> str:
    """Remove the folder and the clone's entry, and return the error, if any. Entries of other worktrees stay."""
    removal = ("worktree", "remove", "--force", "--force", path)
    if _known(clone, path):
        _git(clone, *removal)
    if os.path.lexists(path):
        try:
            _delete(Path(path))
        except OSError as error:
            return f"{error.filename or path}: {error.strerror or error}"
    if not _known(clone, path):
        return ""
    result = _git(clone, *removal)
    return f"git worktree remove: {result.words}" if result.code else ""


def _known(clone: str, path: str) -> bool:
    """Whether the clone has an entry for the worktree; False if the clone is gone."""
    if not _is_folder(clone):
        return False
    real = os.path.realpath(path)
    listed = _git(clone, "worktree", "list", "--porcelain").out.split("\n")
    return any(one == f"worktree {found}" for found in (path, real) for one in listed)


def _is_folder(path: str) -> bool:
    """False also if the folder cannot be read."""
    try:
        return Path(path).is_dir()
    except OSError:
        return False


def _delete(path: Path) -> None:
    """Raises OSError."""
    if path.is_symlink() or not path.is_dir():
        path.unlink()
    else:
        shutil.rmtree(path)


def _git(folder: str, *words: str, login: Login | None = None, seconds: float = GIT_SECONDS) -> GitResult:
    """Run git once, without a shell, prompts and hooks, and for a limited time."""
    try:
        git = subprocess.Popen(
            ["git", "-C", folder, *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=_environment(os.environ, folder, login),
        )
    except OSError as error:
        return GitResult(-1, "", f"git cannot be started: {error.strerror}")
    with git:
        try:
            out, errors = git.communicate(timeout=seconds)
        except subprocess.TimeoutExpired:
            return GitResult(-1, "", f"took longer than {format_duration(seconds)}")
        finally:
            if git.returncode is None:
                _kill_tree(git.pid)
    return GitResult(git.returncode, out.decode(errors="replace").rstrip("\n"), _words(errors, git.returncode))


def _kill_tree(pid: int) -> None:
    """Git's remote helper owns the connection, and would outlive git for as long as the server stalls."""
    git = psutil.Process(pid)
    for process in (git, *git.children(recursive=True)):
        with suppress(psutil.Error):
            process.kill()


def _words(errors: bytes, code: int) -> str:
    """The end of git's error output, which names the reason."""
    text = " ".join(errors.decode(errors="replace").split())
    text = USER_IN_ADDRESS.sub("…@", text)
    return ("…" + text[-MAX_WORDS:] if len(text) > MAX_WORDS else text) or f"it ended with {code}"


def _environment(outer: Mapping[str, str], folder: str, login: Login | None) -> dict[str, str]:
    """Variables for git, without those that redirect it. The token is in no argument list and in no file."""
    settings = list(SETTINGS.items())
    if login is not None:
        secret = base64.b64encode(f"x-access-token:{login.token}".encode()).decode()
        header = f"http.{login.site}/.extraHeader"
        settings += [
            (header, ""),
            (header, f"Authorization: Basic {secret}"),
        ]  # the first one clears the headers that the clone configures
    kept = {name: value for name, value in outer.items() if not name.startswith("GIT_")}
    variables = {"GIT_CONFIG_COUNT": str(len(settings)), "GIT_CEILING_DIRECTORIES": str(Path(folder).resolve().parent)}
    for number, (name, value) in enumerate(settings):
        variables |= {f"GIT_CONFIG_KEY_{number}": name, f"GIT_CONFIG_VALUE_{number}": value}
    return {**kept, **QUIET, **variables}
