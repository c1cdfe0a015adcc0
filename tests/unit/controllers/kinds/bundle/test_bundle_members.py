"""Job entries with `count`: bundle status and rolling updates."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.runtime.decision import Delete
from rmctl.resources.kinds.bundle import MemberCounts
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import CEILING, BundleStage

OLD, NEW = ("sleep", "1000"), ("new",)


def three_members(*more: dict[str, Any], **fields: Any) -> BundleStage:
    stage = BundleStage.of(a_job_entry(count=3), *more, **fields)
    stage.run()
    for at, name in enumerate(stage.jobs):
        stage.job(name, node=f"node-{'abc'[at % 3]}")
    stage.run()
    return stage


def changed(stage: BundleStage) -> list[str]:
    """Return the names of the jobs that have the new spec."""
    return [name.removeprefix("ch.") for name, job in stage.jobs.items() if job.spec.command == NEW]


def test_members_are_updated_one_at_a_time() -> None:
    stage = three_members().change(a_job_entry(count=3, command=["new"]))
    stage.run()
    assert (changed(stage), stage.bundle.status.rollout.phase) == (["primary.web"], "primary")
    assert stage.condition_tuple() == ("False", "RollingOut", "0 of 3 jobs updated")
    stage.mark_observed().job("ch.primary.web", "starting", (False, "Starting")).run()
    assert changed(stage) == ["primary.web"]
    stage.job("ch.primary.web", node="node-a").run()
    assert changed(stage) == ["primary.web", "primary.web-2"]
    stage.job("ch.primary.web-2", node="node-b").run()
    stage.job("ch.primary.web-3", node="node-c").run()
    assert (stage.bundle.status.rollout.phase, stage.condition_tuple()) == (
        "idle",
        ("True", "AllRunning", "3 of 3 jobs running"),
    )


def test_a_member_that_is_down_is_updated_first() -> None:
    stage = three_members()
    stage.job("ch.primary.web-3", "backoff", (False, "CrashLooping")).change(a_job_entry(count=3, command=["new"]))
    stage.run()
    assert changed(stage) == ["primary.web-3"]
    stage.mark_observed().job("ch.primary.web-3").run()
    assert changed(stage) == ["primary.web", "primary.web-3"]


@pytest.mark.parametrize("phase", ["backoff", "pending", "starting"])
def test_a_member_that_fails_or_moves_keeps_its_old_spec_while_the_new_one_is_unproven(phase: str) -> None:
    stage = three_members().change(a_job_entry(count=3, command=["new"]))
    stage.run()
    stage.mark_observed().job("ch.primary.web", "backoff", (False, "CrashLooping")).run()
    stage.job("ch.primary.web-2", phase, (False, "Starting")).run()
    assert changed(stage) == ["primary.web"]


def test_backup_members_are_updated_first() -> None:
    stage = three_members(resiliencePolicy={}).change(a_job_entry(count=3, command=["new"]))
    for expected in (["backup.web"], ["backup.web", "backup.web-2"], ["backup.web", "backup.web-2", "backup.web-3"]):
        stage.run()
        assert changed(stage) == expected
        stage.mark_observed().job(f"ch.{expected[-1]}")
    stage.run()
    assert changed(stage)[:2] == ["primary.web", "backup.web"]


def test_the_all_at_once_strategy_updates_every_member_together() -> None:
    stage = three_members(update={"strategy": "allAtOnce"}).change(a_job_entry(count=3, command=["new"]))
    stage.run()
    assert changed(stage) == ["primary.web", "primary.web-2", "primary.web-3"]


def test_other_entries_do_not_wait_for_the_members() -> None:
    stage = three_members(a_job_entry("db")).change(
        a_job_entry(count=3, command=["new"]), a_job_entry("db", command=["new"])
    )
    stage.run()
    assert changed(stage) == ["primary.web", "primary.db"]


def test_the_ready_timeout_halts_the_rollout_and_resets_with_each_ready_member() -> None:
    stage = three_members(update={"readyTimeoutSeconds": 60}).change(a_job_entry(count=3, command=["new"]))
    stage.run()
    stage.now += 50
    stage.mark_observed().job("ch.primary.web").run()
    stage.now += 50
    stage.mark_observed().job("ch.primary.web-2", "starting", (False, "Starting")).run()
    assert stage.condition_tuple("Stalled") is None
    stage.now += 10
    stage.run()
    stalled = stage.condition_tuple("Stalled")
    assert stalled is not None
    assert stalled[1] == "RolloutFailed"
    why = "ch/primary/web-2: not ready with the new spec within 1m: reported by its controller; 1 of 3 jobs unchanged"
    assert stalled[2].startswith(why)
    assert changed(stage) == ["primary.web", "primary.web-2"]
    stage.job("ch.primary.web-2").run()
    assert (stage.condition_tuple("Stalled"), len(changed(stage))) == (None, 3)


def test_a_member_that_fails_with_the_new_spec_halts_the_rollout_without_breaking_the_bundle() -> None:
    stage = three_members().change(a_job_entry(count=3, command=["new"]))
    stage.run()
    stage.mark_observed().mark_failed("ch.primary.web", CEILING).run()
    assert (changed(stage), stage.bundle.status.state) == (["primary.web"], "live")
    assert stage.condition_tuple("Available") == ("True", "PrimaryRunning", "the primary replica is running")


def test_scaling_down_deletes_the_highest_numbered_members() -> None:
    stage = three_members().change(a_job_entry(count=1))
    deleted = [child.ref.name for child in stage.run().children if isinstance(child, Delete)]
    assert deleted == ["ch.primary.web-2", "ch.primary.web-3"]
    assert [job.deletion_timestamp is None for job in stage.jobs.values()] == [True, False, False]


def test_the_status_counts_the_members_of_both_replicas() -> None:
    stage = three_members(a_job_entry("db"), resiliencePolicy={})
    assert stage.bundle.status.members == {"web": MemberCounts(wanted=6, ready=6)}
    stage.job("ch.backup.web-2", "pending", (False, "NoFit")).run()
    assert stage.condition_tuple() == ("False", "NoFit", "7 of 8 jobs running, 1 waiting; 5 of 6 web ready")
    assert BundleStage.of().up().bundle.status.members == {}


@pytest.mark.parametrize(("down", "available"), [(1, "True"), (2, "True"), (3, "False")])
def test_one_member_is_enough_to_be_available(down: int, available: str) -> None:
    stage = three_members()
    for name in list(stage.jobs)[:down]:
        stage.job(name, "backoff", (False, "CrashLooping"))
    stage.run()
    condition = stage.condition_tuple("Available")
    assert condition is not None
    assert condition[0] == available


def test_all_members_on_one_node_are_reported_until_one_leaves() -> None:
    stage = three_members()
    assert stage.condition_tuple("ResilienceDegraded") is None
    stage.all(node="node-a").run()
    why = (
        "SameNode: ch/primary/web through web-3 are all on node-a. "
        "If the pool has another node, run `rmctl migrate ch/primary/web-3`"
    )
    assert stage.condition_tuple("ResilienceDegraded") == ("True", "SameNode", why)
    stage.job("ch.primary.web-3", node="node-b").run()
    spread = "the jobs of each entry with count are spread across nodes"
    assert stage.condition_tuple("ResilienceDegraded") == ("False", "Compliant", spread)


def test_a_member_that_is_restarting_on_another_node_keeps_the_entry_spread() -> None:
    stage = three_members()
    stage.all(node="node-a").job("ch.primary.web-2", "stopping", (False, "Stopping"), node="node-b").run()
    assert stage.condition_tuple("ResilienceDegraded") is None


def test_members_that_have_to_share_a_node_are_not_reported_for_it() -> None:
    stage = BundleStage.of(a_job_entry(count=2), a_job_entry("side", coLocateWith=["web"]))
    stage.run()
    stage.all(node="node-a").run()
    assert stage.condition_tuple("ResilienceDegraded") is None
