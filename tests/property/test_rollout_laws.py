"""Under any job failures, a rollout respects its limits, reports why it is waiting, and finishes after recovery."""

from __future__ import annotations

from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from rmctl.controllers.workloads.rollout.batches import Policy, next_batch
from tests.support.rollout_stage import RolloutStage
from tests.support.sampling import share

POLICIES = st.builds(
    Policy,
    max_unavailable=st.integers(1, 3),
    min_ready_seconds=st.sampled_from([0, 30]),
    canary=st.integers(0, 2),
    timeout_seconds=st.sampled_from([None, 60]),
    all_at_once=st.booleans(),
    skips_down=st.booleans(),
)


@settings(max_examples=share(150), deadline=None)
@given(POLICIES, st.booleans(), st.integers(0, 1 << 32))
def test_a_rollout_stays_within_its_limits_and_ends(policy: Policy, with_backup: bool, seed: int) -> None:
    source = Random(seed)
    stage = RolloutStage.of("web/a web/b web/c web/d db/e db/f", policy)
    for name in "cdf" if with_backup and not policy.skips_down else "":
        stage.set(name, backup=True)
    stage.change()
    for _ in range(40):
        reconcile_and_check(stage)
        disturb(stage, source)
    for _ in range(2 * len(stage.members)):
        for name in stage.members:
            stage.ready(name)
        if stage.progress.is_paused or stage.progress.halt is not None:
            stage.promote()
        reconcile_and_check(stage.after(30))
    assert not stage.progress.is_active
    assert {member.state for member in stage.members.values()} == {"ready"}


def disturb(stage: RolloutStage, source: Random) -> None:
    name, roll = source.choice(sorted(stage.members)), source.random()
    if roll < 0.55:
        stage.ready(next((member.name for member in stage.members.values() if not member.serving), name))
    elif roll < 0.7:
        stage.after(30)
    elif roll < 0.78:
        stage.down(name)
    elif roll < 0.84:
        stage.crash(name)
    elif roll < 0.89 and stage.members[name].state == "unready":
        stage.set(name, state="busy", serving=True)
    elif roll < 0.95:
        stage.change(source.choice(["web", "db"]))
    elif stage.progress.is_active:
        stage.promote()


def reconcile_and_check(stage: RolloutStage) -> None:
    before, previous, policy = dict(stage.members), stage.progress, stage.policy
    released = [before[name] for name in stage.run()]
    batch, progress = stage.batch, stage.progress
    outdated = {name for name, member in before.items() if member.state == "outdated"}
    assert sorted([*batch.release, *batch.held]) == sorted(outdated)
    assert not (progress.halt and released)
    if previous.halt and previous.halt.reason == "Failed" and previous.target == progress.target:
        assert not released
    if batch.held:
        assert progress.halt or progress.is_paused or batch.waiting_for
    for member in (member for member in released if member.serving):
        group = [m for m in stage.members.values() if m.group == member.group and m.name not in progress.ignored]
        changed = [m for m in group if m.state != "outdated"]
        if policy.canary and not progress.promoted:
            assert len(changed) - progress.groups[member.group].unchanged <= policy.canary
        if not policy.all_at_once:
            assert sum(m.state != "ready" for m in changed) <= policy.max_unavailable
            backups = [m for m in before.values() if m.backup and m.name not in progress.ignored]
            assert member.backup or all(m.state == "ready" for m in backups)
    again = next_batch(list(stage.members.values()), stage.version, policy, progress, stage.now)
    assert (again.release, again.held) == ((), batch.held)
