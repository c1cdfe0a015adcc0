"""Observing, creating and removing worktrees with a real git, without running hooks or leaking credentials."""

from __future__ import annotations

import os
import socket
import stat
from pathlib import Path

import pytest

from rmctl.controllers.providers.git_worktrees import (
    Login,
    clone_problem,
    make,
    observe,
    observe_removal,
    remove,
    worktree_path,
)
from rmctl.resources.records.effect import Absent, Applied, Rejected
from tests.fixtures.pull_requests import git_site  # noqa: F401
from tests.support.git_site import PAGE, Site, git

pytestmark = pytest.mark.slow

REF = "refs/pull/12/head"
WRAPPER = """#!/bin/sh
for word in "$@"; do printf '%s\\n' "$word" >> '{log}'; done
[ -e '{refuse}' ] && [ "$3 $4" = "worktree remove" ] && {{ echo "it is in use" >&2; exit 1; }}
PATH='{path}' exec git "$@"
"""


@pytest.fixture
def path(site: Site) -> str:
    return worktree_path(str(site.clone), "one")


@pytest.fixture
def wrapped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A git wrapper that logs its arguments, and fails `worktree remove` while a file named `refuse` is next to it."""
    directory = tmp_path / "bin"
    directory.mkdir()
    values = {"log": directory / "log", "refuse": directory / "refuse", "path": os.environ["PATH"]}
    (directory / "git").write_text(WRAPPER.format(**values))
    (directory / "git").chmod(stat.S_IRWXU)
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")
    return directory


def test_worktree_is_applied_only_if_it_is_a_clean_checkout_of_the_commit(site: Site, path: str) -> None:
    clone, first, second = str(site.clone), site.push(12, "first"), site.push(12, "second")
    assert observe(clone, path, first) == Absent()
    assert make(clone, path, first, ref=REF) == Applied(path)
    assert (observe(clone, path, first), observe(clone, path, second)) == (Applied(path), Absent())
    (Path(path) / "litter").write_text("x")
    assert observe(clone, path, first) == Absent()
    assert make(clone, path, second, ref=REF) == Applied(path)
    assert (Path(path) / PAGE).read_text() == "second"
    (Path(path) / PAGE).unlink()
    assert observe(clone, path, second) == Absent()


@pytest.mark.parametrize("other", ["a clone", "a directory in a clone", "a directory"])
def test_directory_that_is_not_a_worktree_of_the_clone_is_replaced(site: Site, path: str, other: str) -> None:
    head = site.push(12, "first")
    make(str(site.clone), path, head, ref=REF)
    remove(str(site.clone), path)
    Path(path).parent.mkdir()
    if other == "a clone":
        git(site.clone, "clone", "--quiet", str(site.origin), path)
        git(Path(path), "fetch", "--quiet", "origin", REF)
        git(Path(path), "checkout", "--quiet", "--detach", head)
    elif other == "a directory in a clone":
        git(Path(path).parent, "init", "--quiet")
        Path(path).mkdir()
    else:
        Path(path).mkdir()
    assert observe(str(site.clone), path, head) == Absent()
    assert make(str(site.clone), path, head, ref=REF) == Applied(path)
    assert site.worktrees == [Path(path)]


def test_local_commit_is_not_fetched_and_unknown_commit_is_rejected(site: Site, path: str) -> None:
    head, clone = site.push(12, "first"), str(site.clone)
    assert make(clone, path, head, ref=REF) == Applied(path)
    site.origin.rename(site.origin.with_name("away.git"))
    assert make(clone, path, head, ref=REF) == Applied(path)
    site.origin.with_name("away.git").rename(site.origin)
    result = make(clone, path, "0" * 40, ref=REF)
    assert result == Rejected(f"commit {'0' * 40} is not reachable from {REF} on origin", "NoCommit")


def test_clone_is_not_modified(site: Site, path: str) -> None:
    """Covers its configuration, refs, working tree and FETCH_HEAD."""

    def snapshot() -> list[str]:
        return [
            (site.clone / ".git" / "config").read_text(),
            git(site.clone, "for-each-ref"),
            git(site.clone, "status", "--porcelain", "--branch"),
            str((site.clone / ".git" / "FETCH_HEAD").exists()),
        ]

    before = snapshot()
    assert make(str(site.clone), path, site.push(12, "first"), ref=REF) == Applied(path)
    assert snapshot() == before


@pytest.mark.parametrize("left", ["all", "no directory", "no link", "a link elsewhere", "locked", "nothing"])
def test_removal_cleans_up_a_worktree_in_any_state(site: Site, path: str, tmp_path: Path, left: str) -> None:
    clone = str(site.clone)
    make(clone, path, site.push(12, "first"), ref=REF)
    elsewhere = tmp_path / "elsewhere"
    match left:
        case "no directory":
            Path(path).rename(elsewhere)
        case "a link elsewhere":
            Path(path).rename(elsewhere)
            Path(path).symlink_to(elsewhere)
        case "no link":
            (Path(path) / ".git").unlink()
        case "locked":
            git(site.clone, "worktree", "lock", path)
        case "nothing":
            remove(clone, path)
    assert observe_removal(clone, path) == (Applied(path) if left == "nothing" else Absent())
    assert (remove(clone, path), observe_removal(clone, path)) == (Applied(path), Applied(path))
    assert (site.worktrees, Path(path).parent.exists()) == ([], False)
    assert elsewhere.exists() == ("where" in left or left == "no directory")


def test_failed_removal_reports_the_git_error(site: Site, path: str, wrapped: Path) -> None:
    clone = str(site.clone)
    make(clone, path, site.push(12, "first"), ref=REF)
    (wrapped / "refuse").touch()
    assert remove(clone, path) == Rejected("git worktree remove: it is in use", "CannotRemove")
    assert observe_removal(clone, path) == Absent()
    (wrapped / "refuse").unlink()
    assert remove(clone, path) == Applied(path)


def test_hooks_of_the_clone_are_not_run(site: Site, path: str, tmp_path: Path) -> None:
    hook = site.clone / ".git" / "hooks" / "post-checkout"
    hook.write_text(f"#!/bin/sh\ntouch {tmp_path}/ran\n")
    hook.chmod(stat.S_IRWXU)
    assert make(str(site.clone), path, site.push(12, "first"), ref=REF) == Applied(path)
    assert not (tmp_path / "ran").exists()


def test_git_environment_variables_are_ignored(
    site: Site, path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    head = site.push(12, "first")
    monkeypatch.setenv("GIT_DIR", str(tmp_path))
    monkeypatch.setenv("GIT_INDEX_FILE", str(tmp_path / "index"))
    assert make(str(site.clone), path, head, ref=REF) == Applied(path)


@pytest.mark.req("T57")
def test_token_appears_in_no_argument_or_config_file(site: Site, path: str, wrapped: Path) -> None:
    login = Login("https://forge.example", "sentinel-credential")
    assert make(str(site.clone), path, site.push(12, "first"), ref=REF, login=login) == Applied(path)
    assert "worktree\nadd\n" in (wrapped / "log").read_text()
    texts = [(wrapped / "log").read_text(), (site.clone / ".git" / "config").read_text()]
    encoded = "eC1hY2Nlc3MtdG9rZW46"  # the base64 prefix of the credentials
    assert not any(word in text for text in texts for word in ("sentinel", encoded, "extraHeader"))


def test_long_git_error_is_truncated_and_omits_credentials(site: Site, path: str) -> None:
    """The remote is a port that this test binds but does not listen on."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        remote = f"http://ada:sentinel@127.0.0.1:{bound.getsockname()[1]}/{'x' * 5000}"
        git(site.clone, "remote", "set-url", "origin", remote)
        result = make(str(site.clone), path, site.push(12, "first"), ref=REF)
    assert isinstance(result, Rejected)
    assert (result.code, "sentinel" in result.error, len(result.error) < 800) == ("CannotFetch", False, True)


def test_missing_git_is_reported(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path / "nothing"))
    assert clone_problem(str(site.clone)) == "cannot run git: No such file or directory"
