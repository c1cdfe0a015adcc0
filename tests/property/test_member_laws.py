"""A rollout to a job with `count` disrupts at most one replica at a time, and completes despite job failures."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rmctl.controllers.kinds.bundle.view import is_ready
from rmctl.controllers.workloads.disruption.policy import is_serving, is_unheard
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import CEILING, BundleStage
from tests.support.sampling import share

FATES = {
    "ready": ("running", (True, "Running")),
    "starts": ("starting", (False, "Starting")),
    "waits": ("pending", (False, "NoFit")),
    "fails": ("backoff", (False, "CrashLooping")),
    "gives up": ("dropped", (False, "Dropped")),
    "is silent": ("running", (None, "NodeSilent")),
    "has ended": ("completed", (True, "Completed")),
}


@settings(max_examples=share(90), deadline=None)
@given(st.integers(0, 1 << 32), st.integers(2, 5), st.booleans())
@pytest.mark.slow
def test_a_rollout_disrupts_at_most_one_replica_at_a_time(seed: int, count: int, backup: bool) -> None:
    source = Random(seed)
    stage = BundleStage.of(a_job_entry(count=count), **({"resiliencePolicy": {}} if backup else {})).up()
    for turn in range(30):
        if turn % 10 == 0:
            stage.change(a_job_entry(count=count, command=[f"new-{turn}"]))
        before = dict(stage.jobs)
        stage.run()
        changed = {name for name, job in before.items() if stage.jobs[name].spec.command != job.spec.command}
        for role in ("primary", "backup"):
            role_jobs = {name for name, job in before.items() if job.spec.role == role}
            if any(is_serving(before[name]) for name in changed & role_jobs):
                # A job on a silent node is updated last. It is the gate that keeps the last ready job running.
                peers = (before[name] for name in role_jobs - changed)
                assert sum(is_ready(peer) or is_unheard(peer) for peer in peers) >= count - 1
        stage.mark_observed()
        for name in source.sample(sorted(stage.jobs), source.randint(0, 2)):
            fate = source.choice(sorted(FATES))
            stage.job(name, *FATES[fate], terminal=CEILING if fate == "gives up" else None)
    for _ in range(3 * len(stage.jobs)):
        stage.all(terminal=None).run()
    assert {job.spec.command for job in stage.jobs.values()} == {("new-20",)}
    assert stage.bundle.status.rollout.phase == "idle"
