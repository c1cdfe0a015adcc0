"""CLI output for cron jobs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest
from freezegun import freeze_time

from rmctl.resources.wire import to_wire
from tests.support.cli_objects import NOW
from tests.support.cli_runs import Rmctl
from tests.support.fake_api import Answer, FakeApi
from tests.support.job_stage import Stage, a_job, begun

MINUTE = 60
# NOW is 02:40 on Monday, 2 February 2026.


def stage(name: str, schedule: dict[str, Any], *, ran: float | None = None, code: int = 0, **spec: Any) -> Stage:
    """Simulate a job applied four hours ago and reconciled every five minutes. Each run takes `run_seconds`."""
    job = a_job(name=f"shop.primary.{name}", jobName=name, bundle="shop", schedule=schedule, **spec)
    harness = Stage(replace(job, created_at=NOW - 240 * MINUTE), now=NOW - 240 * MINUTE).node("node-a")
    while harness.now <= NOW:
        before = len(harness.effects)
        harness.run()
        if len(harness.effects) > before and ran is not None:
            began = harness.now
            begun(harness).after(ran).ended(code=code, ran=ran)
            harness.settle()
            harness.now = began
        elif len(harness.effects) > before:
            begun(harness.told("running", pid=4711))
        harness.now += 5 * MINUTE
    return harness


@pytest.fixture
def jobs() -> list[dict[str, Any]]:
    drop = {"onRuntimeFailure": "drop"}
    madrid = {"cron": "*/15 6-20,0-4 * * *", "timeZone": "Europe/Madrid", "startWithinSeconds": 600}
    stages = [
        stage("dump", {"cron": "0 2 * * *"}, ran=12, code=1, requirements=drop),
        stage("huge", {"cron": "30 1 * * *"}, requirements={"requiredCapacity": 64}),
        stage("index", {"cron": "*/20 2 * * *"}),
        stage("report", madrid, ran=41),
        stage("tidy", {"cron": "0 4 * * mon"}, active=False),
    ]
    return [to_wire(job_stage.job) for job_stage in stages]


def test_get_and_describe_output_for_cron_jobs(
    api: FakeApi, rmctl: Rmctl, golden: Callable[[str, str], None], jobs: list[dict[str, Any]]
) -> None:
    api.lists("jobs", *jobs)
    api.on("GET effects", Answer({"items": []}))
    api.on("GET events", Answer({"items": []}))
    calls = ["get jobs", "describe job/shop/primary/dump", "describe job/shop/primary/report"]
    with freeze_time(datetime.fromtimestamp(NOW, UTC)):
        shown = [f"$ rmctl {words}\n{rmctl(*words.split()).out}" for words in calls]
    golden("cli/jobs-by-the-clock.txt", "\n".join(shown))


def test_restart_triggers_a_run_and_does_not_wait(api: FakeApi, rmctl: Rmctl, jobs: list[dict[str, Any]]) -> None:
    for job in jobs:
        api.on(f"PATCH jobs/{job['metadata']['name']}", Answer(job))
    result = rmctl("restart", "job/shop/primary/dump", "job/shop/primary/tidy")
    assert result.out == "job/shop/primary/dump runs now\njob/shop/primary/tidy is stopped, and was not started\n"
