"""Whatever happens to the jobs of an entry, a change of their spec takes at most one of them away, and arrives."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rmctl.controllers.disruption import is_serving
from rmctl.controllers.kinds.bundle.view import is_ready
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
def test_a_roll_out_never_has_fewer_than_all_but_one_ready(seed: int, count: int, backup: bool) -> None:
    source = Random(seed)
    on = BundleStage.of(a_job_entry(count=count), **({"resiliencePolicy": {}} if backup else {})).up()
    for turn in range(30):
        if turn % 10 == 0:
            on.change(a_job_entry(count=count, command=[f"new-{turn}"]))
        before = dict(on.jobs)
        on.run()
        changed = {name for name, job in before.items() if on.jobs[name].spec.command != job.spec.command}
        for role in ("primary", "backup"):
            copy = {name for name, job in before.items() if job.spec.role == role}
            if any(is_serving(before[name]) for name in changed & copy):
                assert sum(is_ready(before[name]) for name in copy - changed) >= count - 1
        on.seen()
        for name in source.sample(sorted(on.jobs), source.randint(0, 2)):
            fate = source.choice(sorted(FATES))
            on.job(name, *FATES[fate], terminal=CEILING if fate == "gives up" else None)
    for _ in range(3 * len(on.jobs)):
        on.all(terminal=None).run()
    assert {job.spec.command for job in on.jobs.values()} == {("new-20",)}
    assert on.bundle.status.rollout.phase == "idle"
