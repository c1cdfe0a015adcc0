"""A pull request's worktree, with a real git: reset for each run, moved to each new head, and finally removed."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.providers.github import Checks
from rmctl.testing import Invalid, Trial
from tests.fixtures.pull_requests import git_site, in_memory_forge, pull_request_trial  # noqa: F401
from tests.support.fake_forge import KEY, SPEC, InMemoryForge
from tests.support.git_site import PAGE, Site, git

pytestmark = pytest.mark.slow

FINALIZER = "pull-request/worktree"


class Story:
    """A pull request with a local clone and a required review."""

    def __init__(self, trial: Trial, forge: InMemoryForge, site: Site) -> None:
        self.trial, self.forge, self.site = trial, forge, site
        self.head = site.push(12, "first")
        forge.pull = replace(forge.pull, head_sha=self.head)

    def apply(self, **more: Any) -> None:
        spec = {**SPEC, "expectedHeadSha": self.head, "review": "read-it", "checkout": str(self.site.clone), **more}
        self.trial.apply(KEY, spec)
        self.trial.run()

    def push(self, text: str) -> None:
        self.head = self.site.push(12, text)
        self.forge.pull = replace(self.forge.pull, head_sha=self.head)

    @property
    def ready(self) -> str:
        return self.condition("Ready")

    def condition(self, type_: str) -> str:
        stored = self.trial.get(KEY)
        return "" if stored is None else stored.condition(type_)

    @property
    def message(self) -> str:
        stored = self.trial.get(KEY)
        assert stored is not None
        return next(condition.message for condition in stored.conditions if condition.type == "Ready")

    @property
    def finalizers(self) -> tuple[str, ...]:
        stored = self.trial.get(KEY)
        return () if stored is None else stored.finalizers

    @property
    def directory(self) -> Path:
        """The worktree of the most recent run."""
        return Path(self.trial.runs(KEY)[-1].input["worktree"])

    @property
    def effects(self) -> list[tuple[str, str]]:
        """Each effect's kind and state, sorted by kind."""
        return sorted((effect.kind, effect.state) for effect in self.trial.effects(KEY))

    def end(self, *, approved: bool = True) -> None:
        self.trial.finish(KEY, self.trial.runs(KEY)[-1].key, {"approved": approved})
        self.trial.run()


@pytest.fixture
def story(trial: Trial, forge: InMemoryForge, site: Site) -> Story:
    return Story(trial, forge, site)


def test_review_gets_a_worktree_at_the_head_which_is_removed_after_the_merge(story: Story, site: Site) -> None:
    story.apply()
    assert ((story.directory / PAGE).read_text(), git(story.directory, "rev-parse", "HEAD")) == ("first", story.head)
    assert (story.directory.parent, site.worktrees) == (site.clone.parent / "site.worktrees", [story.directory])
    assert story.finalizers == (FINALIZER,)
    story.end()
    assert (story.ready, story.condition("WorktreeRemoved")) == ("True/Merged", "True/Removed")
    assert (site.worktrees, story.directory.parent.exists(), story.finalizers) == ([], False, ())
    assert story.effects == [
        ("git-worktree", "applied"), ("git-worktree-removal", "applied"), ("github-merge", "applied"),
    ]  # fmt: skip
    assert story.trial.run_for(3600) == 0


def test_finalizer_is_added_before_the_worktree_is_created(story: Story, site: Site) -> None:
    story.trial.apply(KEY, {**SPEC, "expectedHeadSha": story.head, "review": "r", "checkout": str(site.clone)})
    while story.finalizers == ():
        assert (story.trial.run(passes=1), site.worktrees) == (1, [])
    story.trial.run()
    assert len(site.worktrees) == 1


def test_dirty_worktree_is_reset_to_a_new_head(story: Story, site: Site) -> None:
    story.apply()
    before = story.directory
    (before / PAGE).write_text("changed")
    (before / "litter").write_text("x")
    story.end(approved=False)
    story.push("second")
    story.apply()
    assert (story.directory, site.worktrees) == (before, [before])
    assert sorted(path.name for path in before.iterdir()) == [".git", PAGE]
    assert (before / PAGE).read_text() == "second"


def test_each_run_gets_a_clean_worktree(story: Story, forge: InMemoryForge) -> None:
    """Changes left by a failed repair must not reach the next repair or the review."""
    forge.check_results = Checks(failed=("test",))
    story.apply(maxRepairs=5)
    for _ in range(2):
        assert (story.directory / PAGE).read_text() == "first"
        (story.directory / PAGE).write_text("half a repair")
        story.trial.fail(KEY, story.trial.runs(KEY)[-1].key, "no idea")
        story.trial.run_for(60)
    forge.check_results = Checks(passed=("test",))
    story.trial.fail(KEY, story.trial.runs(KEY)[-1].key, "no idea")
    story.trial.run_for(60)
    assert [run.workflow for run in story.trial.runs(KEY)] == [*["repair-pull-request"] * 3, "read-it"]
    assert (story.directory / PAGE).read_text() == "first"


def test_active_run_keeps_its_worktree_when_the_head_changes(story: Story, site: Site) -> None:
    story.apply()
    story.push("second")
    story.apply()
    story.trial.run_for(120)
    assert ((story.directory / PAGE).read_text(), len(story.trial.runs(KEY))) == ("first", 1)
    assert story.message.startswith("waiting for review:1:")
    story.end()
    assert ((story.directory / PAGE).read_text(), len(story.trial.runs(KEY))) == ("second", 2)


def test_worktree_outlives_an_external_merge_until_the_run_ends(story: Story, forge: InMemoryForge) -> None:
    story.apply()
    forge.pull = replace(forge.pull, merged=True, merge_sha="c" * 40)
    story.trial.run_for(60)
    assert (story.ready, story.condition("WorktreeRemoved")) == ("True/Merged", "False/InUse")
    assert story.directory.exists()
    story.end()
    assert (story.directory.exists(), story.finalizers) == (False, ())


@pytest.mark.req("T33", "T34")
@pytest.mark.parametrize("harm", ["none", "half"])
def test_unrecorded_worktree_is_adopted_if_complete_and_recreated_if_not(story: Story, site: Site, harm: str) -> None:
    with story.trial.crash_after(f"worktree:1:0:{story.head}:review:1:{story.head}"):
        story.apply()
    (directory,) = site.worktrees
    assert story.effects[0][1] != "applied"
    before = directory.stat().st_ino, (directory / PAGE).stat().st_mtime_ns
    if harm == "half":
        (directory / PAGE).unlink()
    story.trial.run_for(60)
    after = directory.stat().st_ino, (directory / PAGE).stat().st_mtime_ns
    assert (after == before, (directory / PAGE).read_text()) == (harm == "none", "first")
    assert (story.effects, len(story.trial.runs(KEY))) == ([("git-worktree", "applied")], 1)


@pytest.mark.req("T33")
def test_unrecorded_removal_is_recovered_not_repeated(story: Story, site: Site) -> None:
    story.apply()
    with story.trial.crash_after("worktree-removal:1:0"):
        story.end()
    assert (site.worktrees, story.finalizers != ()) == ([], True)
    story.trial.run_for(60)
    assert (story.ready, story.finalizers, story.effects[1]) == (
        "True/Merged", (), ("git-worktree-removal", "applied"),
    )  # fmt: skip
    assert any(event.startswith("EffectRecovered: git-worktree-removal") for event in story.trial.events(KEY))


@pytest.mark.parametrize("harm", ["none", "missing", "dirty", "no longer one", "a file"])
def test_deletion_removes_the_worktree(story: Story, site: Site, harm: str) -> None:
    story.apply()
    directory = story.directory
    if harm != "none":
        (directory / "litter").write_text("x")
    if harm in ("missing", "a file"):
        shutil.rmtree(directory)
    if harm == "a file":
        directory.write_text("x")
    if harm == "no longer one":
        (directory / ".git").unlink()
    story.trial.delete(KEY)
    story.trial.run_for(60)
    assert story.trial.get(KEY) is None
    assert (site.worktrees, directory.exists(), site.clone.exists()) == ([], False, True)


def test_deletion_cancels_the_run_before_removing_the_worktree(story: Story) -> None:
    story.apply()
    (run,) = story.trial.runs(KEY)
    story.trial.delete(KEY)
    story.trial.run()
    assert (story.trial.runs(KEY)[0].state, story.directory.exists()) == ("failed", True)
    story.trial.run_for(4)
    assert Path(run.input["worktree"]).exists()
    story.trial.run_for(1)
    assert (story.trial.get(KEY), Path(run.input["worktree"]).exists()) == (None, False)


def test_deletion_removes_an_unrecorded_worktree(story: Story, site: Site) -> None:
    with story.trial.crash_after(f"worktree:1:0:{story.head}:review:1:{story.head}"):
        story.apply()
    assert len(site.worktrees) == 1
    story.trial.delete(KEY)
    story.trial.run_for(60)
    assert (story.trial.get(KEY), site.worktrees) == (None, [])


@pytest.mark.parametrize("harm", ["removed", "no repository"])
def test_missing_clone_does_not_block_cleanup(story: Story, site: Site, harm: str) -> None:
    story.apply()
    directory = story.directory
    shutil.rmtree(site.clone)
    if harm == "no repository":
        site.clone.mkdir()
    story.end()
    stored = story.trial.get(KEY)
    assert stored is not None
    (gone,) = (condition for condition in stored.conditions if condition.type == "WorktreeRemoved")
    assert (gone.status, gone.reason, str(site.clone) in gone.message) == ("True", "CloneGone", True)
    assert any(event.startswith(f"CloneGone: {site.clone}: ") for event in story.trial.events(KEY))
    assert (story.ready, story.finalizers, directory.exists()) == ("True/Merged", (), False)


def test_unusable_checkout_is_reported_until_it_becomes_a_clone(story: Story, site: Site, tmp_path: Path) -> None:
    other = tmp_path / "other"
    story.apply(checkout=str(other))
    assert story.ready == "False/CheckoutUnusable"
    assert story.message == f"spec.checkout: {other} is not a usable clone: no such directory"
    (site.clone / "below").mkdir()
    story.apply(checkout=str(site.clone / "below"))
    assert story.message.startswith(f"spec.checkout: {site.clone}/below is not a usable clone: fatal: not a git")
    assert (story.finalizers, story.trial.runs(KEY), story.effects) == ((), (), [])
    story.apply(checkout=str(other))
    git(tmp_path, "clone", "--quiet", str(site.origin), str(other))
    story.trial.run_for(300)
    assert (story.ready, (story.directory / PAGE).read_text()) == ("False/Reviewing", "first")


@pytest.mark.parametrize("wrong", ["site", "../site", "/srv/../site", "/", "", "/srv/a\nb"])
def test_invalid_checkout_path_is_rejected_on_write(trial: Trial, wrong: str) -> None:
    with pytest.raises(Invalid, match=r"spec\.checkout: expected an absolute path to a clone"):
        trial.apply(KEY, {**SPEC, "checkout": wrong})


def test_fetch_failure_is_reported_and_retried(story: Story, site: Site) -> None:
    away = site.origin.with_name("away.git")
    site.origin.rename(away)
    story.apply()
    assert story.ready == "False/NoWorktree"
    assert story.message.startswith("git fetch origin refs/pull/12/head: fatal: ")
    tries = len(story.effects)
    story.trial.run_for(60)
    assert tries < len(story.effects) < 9
    away.rename(site.origin)
    story.trial.run_for(120)
    assert (story.ready, (story.directory / PAGE).read_text()) == ("False/Reviewing", "first")


def test_a_clones_only_remote_may_have_any_name(story: Story, site: Site) -> None:
    git(site.clone, "remote", "rename", "origin", "upstream")
    story.apply()
    assert (story.ready, (story.directory / PAGE).read_text()) == ("False/Reviewing", "first")


def test_a_clone_with_several_remotes_needs_one_called_origin(story: Story, site: Site) -> None:
    git(site.clone, "remote", "rename", "origin", "upstream")
    git(site.clone, "remote", "add", "fork", str(site.origin))
    story.apply()
    assert story.ready == "False/NoWorktree"
    assert "has no remote origin to fetch refs/pull/12/head from; available remotes: fork, upstream" in story.message


def test_changing_the_checkout_recovers_from_an_unusable_clone(story: Story, site: Site, tmp_path: Path) -> None:
    """This works even though the repair's key depends only on the head, and the first clone had no worktree."""
    other = tmp_path / "other"
    git(tmp_path, "clone", "--quiet", "--no-local", str(site.origin), str(other))
    git(other, "remote", "set-url", "origin", str(tmp_path / "nowhere"))
    story.forge.check_results = Checks(failed=("test",))
    story.apply(checkout=str(other))
    assert story.ready == "False/NoWorktree"
    story.apply()
    story.trial.run_for(60)
    assert (story.ready, site.worktrees) == ("False/Repairing", [story.directory])
    assert not (tmp_path / "other.worktrees").exists()


def test_worktree_follows_the_checkout_and_is_removed_when_it_is_unset(
    story: Story, site: Site, tmp_path: Path
) -> None:
    other = tmp_path / "other"
    git(tmp_path, "clone", "--quiet", str(site.origin), str(other))
    story.apply()
    story.end(approved=False)
    story.apply(checkout=str(other))
    assert (site.worktrees, story.directory.parent.name) == ([], "other.worktrees")
    story.end(approved=False)
    story.apply(checkout=None)
    assert (story.finalizers, (tmp_path / "other.worktrees").exists()) == ((), False)
    assert "worktree" not in story.trial.runs(KEY)[-1].input


def test_resources_sharing_a_clone_get_separate_worktrees(story: Story, site: Site) -> None:
    """A manually created worktree whose directory is missing, as on an unmounted disk, is not pruned."""
    by_hand = site.clone.with_name("by-hand")
    git(site.clone, "worktree", "add", "--quiet", str(by_hand))
    shutil.rmtree(by_hand)
    story.apply()
    other = site.push(13, "other")
    story.forge.pull = replace(story.forge.pull, head_sha=other)
    spec = {**SPEC, "review": "read-it", "checkout": str(site.clone), "expectedHeadSha": other}
    for key in ("acme/site#13", "again"):
        story.trial.apply(key, {**spec, "number": 13})
        story.trial.run()
    theirs = [Path(story.trial.runs(key)[-1].input["worktree"]) for key in ("acme/site#13", "again")]
    assert [(path / PAGE).read_text() for path in (story.directory, *theirs)] == ["first", "other", "other"]
    assert len({story.directory, *theirs}) == 3
    story.trial.delete("again")
    story.trial.run_for(60)
    assert sorted(site.worktrees) == sorted([by_hand, story.directory, theirs[0]])
    assert all(path.exists() for path in (story.directory, theirs[0]))
