"""Jobs by the clock with real processes, while the clock of the server jumps and the server is killed."""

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
from tests.support.fleet import Fleet, a_fleet
from tests.support.sampling import WHOLE
from tests.support.waiting import until
from tests.support.wall_clock import WallClock
from tests.support.web_hook import a_hook

pytestmark = pytest.mark.needs("cc")
POINTS = ("after-placement", "before-apply", "after-apply")
ALERT = """\
apiVersion: rmctl/v1
kind: alert
metadata: {name: ops}
spec: {to: [{url: {secret: chat, key: hook}}], resolveAfterSeconds: 0}
"""


class Stage:
    """A server and an agent on a clock of their own. Each job writes its `RM_RUN_TIME` into a file."""

    def __init__(self, fleet: Fleet, now: str) -> None:
        self.fleet = fleet
        self.clock = WallClock(fleet.folder)
        self.clock.set(now)
        fleet.environment |= self.clock.environment
        self.server = fleet.server()
        fleet.agent("node-a", "--capacity", "4")

    def apply(self, then: str = "true", **schedules: dict[str, Any]) -> None:
        needs = {"requiredCapacity": 0.1, "onRuntimeFailure": "avoidSpare", "maxRestartsPerHour": 2}
        jobs = [
            {
                "jobName": name,
                "command": ["sh", "-c", f"echo $RM_RUN_TIME >> {self.fleet.folder}/{name}; {then}"],
                "schedule": schedule,
                "requirements": needs,
            }
            for name, schedule in schedules.items()
        ]
        spec = {"pool": "default", "jobs": jobs}
        bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "shop"}, "spec": spec}
        ran = self.fleet.rmctl("apply", "--wait", "--timeout", "60s", "-f", "-", stdin=json.dumps(bundle))
        assert ran.code == 0, ran.err

    def ran(self, job: str) -> list[str]:
        """The times of the runs so far, in their order."""
        file = self.fleet.folder / job
        return file.read_text().split() if file.exists() else []

    def until(self, job: str, last: str) -> list[str]:
        """Wait until the run of this time has written its line."""
        until(lambda: last in self.ran(job))
        return self.ran(job)

    def settled(self, job: str) -> Any:
        """The job's `status.schedule` once no run is open."""
        session = Session(Flags(server=f"unix:{self.fleet.folder}/rmctl.sock"))
        path = paths.item(Target(session.kind("job"), f"shop.primary.{job}"), session.project)
        with closing(session.client):
            return until(lambda: session.client.get(path)["status"]["schedule"], lambda clock: not clock.get("run"))

    def kill(self) -> None:
        self.server.popen.kill()
        self.server.popen.wait()


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with a_fleet() as made:
        yield made


@pytest.fixture
def hook() -> Iterator[tuple[str, queue.Queue[Any]]]:
    with a_hook() as made:
        yield made


def test_both_changes_of_summer_time(fleet: Fleet) -> None:
    """At 01:00 UTC the clocks of Madrid go from 02:00 to 03:00 in March, and from 03:00 to 02:00 in October."""
    on = Stage(fleet, "2026-03-28T12:00:00Z")
    on.apply(
        night={"cron": "30 2 * * *", "timeZone": "Europe/Madrid"},
        often={"cron": "*/30 * * * *", "timeZone": "Europe/Madrid"},
    )
    on.clock.set("2026-03-29T01:00:00Z")
    on.until("night", "2026-03-29T01:00:00Z")
    on.settled("night")
    for time_of_day in ("00:30", "01:00", "01:30"):
        on.settled("often")
        on.clock.set(f"2026-10-25T{time_of_day}:00Z")
        on.until("often", f"2026-10-25T{time_of_day}:00Z")
    on.until("night", "2026-10-25T00:30:00Z")
    clock = on.settled("night")
    assert on.ran("night") == ["2026-03-29T01:00:00Z", "2026-10-25T00:30:00Z"]
    assert clock["nextRunTime"] == "2026-10-26T01:30:00Z"


def test_a_night_in_which_every_try_fails_is_followed_by_a_better_one(fleet: Fleet, hook) -> None:
    def next_message() -> list[tuple[str, str]]:
        """Once its delivery is on record: a jump of the clock would end the lease before, and it would come again."""
        _, message = calls.get()
        until(lambda: "pending" not in fleet.rmctl("get", "effects", "alert/ops").out)
        return [(item["state"], item["resource"]) for item in message["items"]]

    on, (url, calls) = Stage(fleet, "2026-12-23T12:00:00Z"), hook
    fleet.rmctl("secret", "set", "chat", "hook", stdin=url)
    assert fleet.rmctl("apply", "-f", "-", stdin=ALERT).code == 0
    assert next_message() == [], "the test message"
    on.apply(f"test -e {fleet.folder}/mended", dump={"cron": "0 3 * * *"})
    on.clock.set("2026-12-24T03:00:00Z")
    on.until("dump", "2026-12-24T03:00:00Z")
    (run,) = on.settled("dump")["runs"]
    assert (run["outcome"], run["detail"].partition(" after ")[0]) == ("failed", "exit 1")
    assert on.ran("dump") == ["2026-12-24T03:00:00Z"] * 3
    rows = fleet.rmctl("get", "bundle/shop", "job/shop/primary/dump", "--no-headers").out
    assert [line.split()[1:3] for line in rows.splitlines()] == [["True", "Scheduled"], ["False", "RunFailed"]]
    on.clock.set("2026-12-24T04:00:00Z")
    assert next_message() == [("problem", "job/shop/primary/dump")]
    (fleet.folder / "mended").touch()
    on.clock.set("2026-12-25T03:00:00Z")
    on.until("dump", "2026-12-25T03:00:00Z")
    assert on.settled("dump")["lastSuccessTime"] == "2026-12-25T03:00:00Z"
    assert fleet.rmctl("wait", "job/shop/primary/dump", "--timeout", "60s").code == 0
    on.clock.set("2026-12-25T04:00:00Z")
    assert next_message() == [("over", "job/shop/primary/dump")]


def test_the_agent_and_then_the_shim_die_at_the_due_time(fleet: Fleet) -> None:
    """The run begins once. It is tried again only after its process has ended with its shim."""
    on, due, pids = Stage(fleet, "2026-12-23T12:00:00Z"), "2026-12-24T03:00:00Z", fleet.folder / "pid"
    on.apply(f"test -e {pids} && exit; echo $$ >{pids}; exec sleep 1000", dump={"cron": "0 3 * * *"})
    agent = fleet.agents["node-a"].popen
    agent.send_signal(signal.SIGSTOP)
    on.clock.set(due)
    until(lambda: "StartJob" in fleet.rmctl("effects").out)
    agent.kill()
    agent.wait()
    fleet.again("node-a", "--capacity", "4")
    first = psutil.Process(int(until(lambda: pids.exists() and pids.read_text())))
    assert on.ran("dump") == [due]
    os.kill(first.ppid(), signal.SIGKILL)
    (run,) = on.settled("dump")["runs"]
    assert (run["outcome"], on.ran("dump"), first.is_running()) == ("succeeded", [due, due], False)


def test_a_server_that_dies_at_the_due_time_runs_the_job_once(fleet: Fleet) -> None:
    on = Stage(fleet, "2026-12-20T12:00:00Z")
    on.apply(dump={"cron": "0 3 * * *"})
    expected = []
    for day, point in enumerate(POINTS, 21):
        on.kill()
        fleet.environment["RM_SERVER_KILLAT"] = point
        on.server = fleet.server()
        on.clock.set(f"2026-12-{day}T03:00:00Z")
        on.server.popen.wait()
        del fleet.environment["RM_SERVER_KILLAT"]
        on.server = fleet.server()
        expected.append(f"2026-12-{day}T03:00:00Z")
        on.until("dump", expected[-1])
        assert on.settled("dump")["lastSuccessTime"] == expected[-1]
    assert on.ran("dump") == expected


@pytest.mark.timeout(900)  # twenty restarts in the whole run
def test_no_hour_runs_twice_however_often_the_server_is_killed(fleet: Fleet) -> None:
    """Each hour that begins with a live server has its run; of those in an outage, the last one has."""
    now, expected = datetime.fromisoformat("2026-12-24T12:30:00+00:00"), []
    on = Stage(fleet, now.isoformat())
    on.apply(note={"cron": "30 * * * *"})
    for outage in (None, *[0] * (18 if WHOLE else 1), 5, 0, None):
        on.settled("note")
        if outage:
            on.kill()
        now += timedelta(hours=1 + (outage or 0))
        on.clock.set(now.isoformat())
        if outage is not None:
            on.kill()
            on.server = fleet.server()
        expected.append(f"{now:%Y-%m-%dT%H:%M:%SZ}")
        on.until("note", expected[-1])
    assert on.ran("note") == expected
