"""Cron jobs with real processes, across clock jumps and server kills."""

from __future__ import annotations

import json
import os
import queue
import signal
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime, timedelta
from typing import Any

import psutil
import pytest

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.flags import Flags
from tests.fixtures.processes import fleet_without_server  # noqa: F401
from tests.support.fleet import Fleet
from tests.support.sampling import WHOLE
from tests.support.waiting import until
from tests.support.wall_clock import WallClock
from tests.support.web_hook import a_hook

pytestmark = pytest.mark.needs("cc")
KILL_POINTS = ("after-placement", "before-apply", "after-apply")
ALERT = """\
apiVersion: rmctl/v1
kind: alert
metadata: {name: ops}
spec: {to: [{url: {secret: chat, key: hook}}], resolveAfterSeconds: 0, scope: project}
"""
"""It leaves out the server, which reports the jumps of its clock."""


class Stage:
    """A server and an agent on a fake wall clock. Each job appends its `RM_RUN_TIME` to a file."""

    def __init__(self, fleet: Fleet, now: str) -> None:
        self.fleet = fleet
        self.clock = WallClock()
        self.clock.set(now)
        fleet.environment |= self.clock.environment
        self.server = fleet.server()
        fleet.agent("node-a", "--capacity", "4")

    def apply(self, then: str = "true", **schedules: dict[str, Any]) -> None:
        requirements = {"requiredCapacity": 0.1, "onRuntimeFailure": "avoidSpare", "maxRestartsPerHour": 2}
        jobs = [
            {
                "jobName": name,
                "command": ["sh", "-c", f"echo $RM_RUN_TIME >> {self.fleet.directory}/{name}; {then}"],
                "schedule": schedule,
                "requirements": requirements,
            }
            for name, schedule in schedules.items()
        ]
        spec = {"pool": "default", "jobs": jobs}
        bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec}
        result = self.fleet.rmctl("apply", "--wait", "--timeout", "60s", "-f", "-", stdin=json.dumps(bundle))
        assert result.code == 0, result.err

    def run_times(self, job: str) -> list[str]:
        """Return the scheduled times of the runs so far, in order."""
        file = self.fleet.directory / job
        return file.read_text().split() if file.exists() else []

    def until(self, job: str, last: str) -> list[str]:
        """Wait until the run scheduled at `last` has written its line."""
        until(lambda: last in self.run_times(job))
        return self.run_times(job)

    def settled(self, job: str) -> Any:
        """Wait until no run is in progress, and return the job's `status.schedule`."""
        session = Session(Flags(server=f"unix:{self.fleet.directory}/rmctl.sock"))
        path = paths.item(Target(session.kind("job"), f"shop.primary.{job}"), session.project)
        with closing(session.client):
            return until(lambda: session.client.get(path)["status"]["schedule"], lambda clock: not clock.get("run"))

    def kill(self) -> None:
        self.server.popen.kill()
        self.server.popen.wait()


@pytest.fixture
def hook() -> Iterator[tuple[str, queue.Queue[Any]]]:
    with a_hook() as webhook:
        yield webhook


def test_schedules_handle_both_daylight_saving_transitions(fleet: Fleet) -> None:
    """At 01:00 UTC, clocks in Madrid go from 02:00 to 03:00 in March, and from 03:00 to 02:00 in October."""
    stage = Stage(fleet, "2026-03-28T12:00:00Z")
    stage.apply(
        night={"cron": "30 2 * * *", "timeZone": "Europe/Madrid"},
        often={"cron": "*/30 * * * *", "timeZone": "Europe/Madrid"},
    )
    stage.clock.set("2026-03-29T01:00:00Z")
    stage.until("night", "2026-03-29T01:00:00Z")
    stage.settled("night")
    for time_of_day in ("00:30", "01:00", "01:30"):
        stage.settled("often")
        stage.clock.set(f"2026-10-25T{time_of_day}:00Z")
        stage.until("often", f"2026-10-25T{time_of_day}:00Z")
    stage.until("night", "2026-10-25T00:30:00Z")
    schedule = stage.settled("night")
    assert stage.run_times("night") == ["2026-03-29T01:00:00Z", "2026-10-25T00:30:00Z"]
    assert schedule["nextRunTime"] == "2026-10-26T01:30:00Z"


def test_a_failed_run_raises_an_alert_that_the_next_success_resolves(fleet: Fleet, hook) -> None:
    def next_message() -> list[tuple[str, str]]:
        """Wait until the delivery is recorded. Otherwise a clock jump would expire its lease and cause a resend."""
        _, message = calls.get()
        until(lambda: "pending" not in fleet.rmctl("get", "effects", "alert/ops").out)
        return [(item["state"], item["resource"]) for item in message["items"]]

    stage, (url, calls) = Stage(fleet, "2026-12-23T12:00:00Z"), hook
    fleet.rmctl("secret", "set", "chat", "hook", stdin=url)
    assert fleet.rmctl("apply", "-f", "-", stdin=ALERT).code == 0
    assert next_message() == [], "the test message"
    stage.apply(f"test -e {fleet.directory}/mended", dump={"cron": "0 3 * * *"})
    stage.clock.set("2026-12-24T03:00:00Z")
    stage.until("dump", "2026-12-24T03:00:00Z")
    (run,) = stage.settled("dump")["runs"]
    assert (run["outcome"], run["detail"].partition(" after ")[0]) == ("failed", "exit 1")
    assert stage.run_times("dump") == ["2026-12-24T03:00:00Z"] * 3
    rows = fleet.rmctl("get", "bundle/shop", "job/shop/primary/dump", "--no-headers").out
    assert [line.split()[1:3] for line in rows.splitlines()] == [["True", "Scheduled"], ["False", "RunFailed"]]
    stage.clock.set("2026-12-24T04:00:00Z")
    assert next_message() == [("problem", "job/shop/primary/dump")]
    (fleet.directory / "mended").touch()
    stage.clock.set("2026-12-25T03:00:00Z")
    stage.until("dump", "2026-12-25T03:00:00Z")
    assert stage.settled("dump")["lastSuccessTime"] == "2026-12-25T03:00:00Z"
    assert fleet.rmctl("wait", "job/shop/primary/dump", "--timeout", "60s").code == 0
    stage.clock.set("2026-12-25T04:00:00Z")
    assert next_message() == [("over", "job/shop/primary/dump")]


def test_the_agent_and_then_the_shim_die_at_the_due_time(fleet: Fleet) -> None:
    """The run starts once. It is retried only after its process has died along with the shim."""
    stage, due, pids = Stage(fleet, "2026-12-23T12:00:00Z"), "2026-12-24T03:00:00Z", fleet.directory / "pid"
    stage.apply(f"test -e {pids} && exit; echo $$ >{pids}; exec sleep 1000", dump={"cron": "0 3 * * *"})
    agent = fleet.agents["node-a"].popen
    agent.send_signal(signal.SIGSTOP)
    stage.clock.set(due)
    until(lambda: "StartJob" in fleet.rmctl("effects").out)
    agent.kill()
    agent.wait()
    fleet.restart_agent("node-a", "--capacity", "4")
    first = psutil.Process(int(until(lambda: pids.exists() and pids.read_text())))
    assert stage.run_times("dump") == [due]
    os.kill(first.ppid(), signal.SIGKILL)
    (run,) = stage.settled("dump")["runs"]
    assert (run["outcome"], stage.run_times("dump"), first.is_running()) == ("succeeded", [due, due], False)


def test_a_server_that_dies_at_the_due_time_runs_the_job_once(fleet: Fleet) -> None:
    stage = Stage(fleet, "2026-12-20T12:00:00Z")
    stage.apply(dump={"cron": "0 3 * * *"})
    expected = []
    for day, point in enumerate(KILL_POINTS, 21):
        stage.kill()
        fleet.environment["RM_SERVER_KILLAT"] = point
        stage.server = fleet.server()
        stage.clock.set(f"2026-12-{day}T03:00:00Z")
        stage.server.popen.wait()
        del fleet.environment["RM_SERVER_KILLAT"]
        stage.server = fleet.server()
        expected.append(f"2026-12-{day}T03:00:00Z")
        stage.until("dump", expected[-1])
        assert stage.settled("dump")["lastSuccessTime"] == expected[-1]
    assert stage.run_times("dump") == expected


@pytest.mark.timeout(900)  # twenty restarts in a full test run
def test_no_hour_runs_twice_however_often_the_server_is_killed(fleet: Fleet) -> None:
    """Every run that is due while the server is up happens. Of those missed in an outage, only the latest does."""
    now, expected = datetime.fromisoformat("2026-12-24T12:30:00+00:00"), []
    stage = Stage(fleet, now.isoformat())
    stage.apply(note={"cron": "30 * * * *"})
    for outage in (None, *[0] * (18 if WHOLE else 1), 5, 0, None):
        stage.settled("note")
        if outage:
            stage.kill()
        now += timedelta(hours=1 + (outage or 0))
        stage.clock.set(now.isoformat())
        if outage is not None:
            stage.kill()
            stage.server = fleet.server()
        expected.append(f"{now:%Y-%m-%dT%H:%M:%SZ}")
        stage.until("note", expected[-1])
    assert stage.run_times("note") == expected
