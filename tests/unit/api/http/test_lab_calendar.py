"""What members and admins see of a lab's bookings, in the terminal and in the web UI, and the advice that they get."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import httpx2
import pytest

from rmctl.api.http.access import projects
from rmctl.api.http.services import Members
from rmctl.cli.main import main
from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.explanation import explain
from rmctl.resources.instants import rfc3339
from rmctl.resources.permitted_commands import SHARED_KINDS, for_member
from tests.support.array_fleet import array_fleet
from tests.support.cli_runs import CliResult
from tests.support.cloud_stage import Clouds
from tests.support.http_serving import API, serving
from tests.support.member_bookings import ADMIN, ANA, BEN, HOUR, LONG, QUEUE, apply, book, later
from tests.support.queue_stage import QueueStage, a_gpu_bundle

pytestmark = pytest.mark.slow
CALLERS = {"ana": ANA, "ben": BEN, "root": ADMIN}
OSLO = "CET-1CEST,M3.5.0,M10.5.0/3"
UTC_TIME = re.compile(r"\d\dT\d\d:\d\d:\d\d(\.\d+)?Z|UTC")
OWN_TEXT = "kernel of 2027-01-05T09:00:00Z, see `rmctl drain x`"


class Lab(NamedTuple):
    stage: QueueStage
    url: str
    capsys: pytest.CaptureFixture[str]
    monkeypatch: pytest.MonkeyPatch

    def run(self, who: str, *args: str) -> CliResult:
        self.monkeypatch.setenv("RMCTL_TOKEN", who)
        code = main(["--server", self.url, *(() if who == "root" else ("-n", f"user--{who}")), *args])
        return CliResult(code, *self.capsys.readouterr())

    def sign_in(self, who: str) -> str:
        """Return the address that `rmctl open` would, for a read-only session."""
        headers = {"Authorization": f"Bearer {who}"}
        return (
            self.url
            + httpx2.post(f"{self.url}{API}/tokens/pages", json={}, headers=headers, trust_env=False).json()["path"]
        )

    def page(self, who: str, path: str) -> str:
        with httpx2.Client(headers={"Accept": "text/html"}, follow_redirects=True, trust_env=False) as client:
            client.get(self.sign_in(who)).raise_for_status()
            return client.get(self.url + path).raise_for_status().text


@pytest.fixture
def lab(tmp_path: Path, clouds: Clouds, capsys: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    """In Oslo, one of ana's GPUs on n1 has failed. On n2, cy is not using a booking, and maintenance will follow."""
    with array_fleet(tmp_path, clouds) as fleet, pytest.MonkeyPatch.context() as zone:
        stage = QueueStage(fleet, QUEUE, nodes=0)
        stage.join("n1", runs_owners=True)
        book(stage, durationSeconds=2 * HOUR)
        stage.join("n2", runs_owners=True)
        stage.reserve("user--cy/idle", 1, forProject=True, durationSeconds=3000)
        maintenance = {"startAt": later(stage, HOUR), "endAt": later(stage, 3 * HOUR)}
        fleet.write(lambda tx: drains.request(tx, "n2", maintenance))
        agent = fleet.agents["n1"]
        first, *others = agent.inventory.devices
        agent.inventory = replace(agent.inventory, devices=(replace(first, healthy=False), *others))
        fleet._connect(agent)
        fleet.advance(200, step=20)
        services = {
            "store": fleet.store,
            "now": fleet.clock.now,
            "copy_fleet": fleet.manager.fleet.copy,
            "explain": lambda tx, job: explain(FleetReader(tx, fleet.manager.fleet, 0.0), job),
            "members": Members("lab", {"ana", "ben"}.__contains__),
        }
        zone.setenv("TZ", OSLO)
        time.tzset()
        with serving(tokens=CALLERS, **services) as served:
            yield Lab(stage, f"http://127.0.0.1:{served.port}", capsys, monkeypatch)
    time.tzset()


def test_members_and_admins_see_one_calendar_in_the_terminal(lab: Lab) -> None:
    calendar = lab.run("ben", "get", "reservations", "-A").out
    assert lab.run("root", "get", "reservations", "-A").out == calendar
    _, booking, idle, maintenance = calendar.splitlines()
    assert re.search(r"^user--ana +r .*has failed; 3 of 4 GPUs are usable$", booking)
    assert re.search(r"^user--cy +idle .* unused for \dm", idle)
    assert re.search(r"\(maintenance\) .* n2 .* CES?T .* CES?T$", maintenance)
    for who in ("ben", "root"):
        top = lab.run(who, "top").out
        assert re.search(r"(?m)^n1 .*user--ana/r: .*3 of 4 GPUs are usable$", top)
        assert re.search(r"(?m)^n2 .*user--cy/idle: unused for .*maintenance from .* until .* CES?T$", top)

    book(lab.stage, name="user--ben/more", caller=BEN, durationSeconds=2 * HOUR)
    assert re.search(r"(?m)^user--ben +more +- .*is queued", lab.run("root", "get", "reservations", "-A").out)


@pytest.mark.parametrize("who", ["ben", "root"])
def test_a_read_only_session_shows_the_calendar(lab: Lab, who: str) -> None:
    lab.stage.join("n3", runs_owners=True, gpus=2)
    assert '<a href="/ui/reservations">Calendar</a>' in lab.page(who, "/ui")
    page = lab.page(who, "/ui/reservations")
    assert page.count('<svg class="lane"') == 3
    for text in (
        "ana/r",
        "maintenance",
        "3 of 4 GPUs are usable",
        "unused for",
        "Nothing is booked",
        "1 out of service",
        "Times are UTC",
    ):
        assert text in page
    assert "There are no reservations" not in page
    assert ('href="/ui/reservation/r' in page) == (who == "root")


def test_a_waiting_member_learns_why_in_local_time_and_how_to_start_now(lab: Lab) -> None:
    lab.stage.submit("user--ben/b", 2, **LONG)
    why = lab.run("ben", "why", "job/b/primary/j").out
    assert "--preemptible" in why
    assert re.search(r"expected start by [-0-9]+ [0-9:]+ CES?T", why)
    for args in (("why", "job/b/primary/j"), ("describe", "job/b/primary/j"), ("get", "jobs")):
        assert not UTC_TIME.search(lab.run("ben", *args).out)
    for args in (("get", "reservations"), ("why", "reservation/r"), ("describe", "reservation/r")):
        assert not UTC_TIME.search(lab.run("ana", *args).out)
    assert json.loads(lab.run("ana", "get", "reservation/r", "-o", "json").out)["status"]["end"].endswith("Z")
    assert lab.run("ben", "squeue", "-h", "-o", "%r").out == "Maintenance\n"

    lab.stage.submit("user--ben/spot", 2, count=3, preemptible=True, priority=-100, **LONG)
    assert lab.stage.running("user--ben/spot") == 3
    assert "--preemptible" not in lab.run("ben", "why", "job/b/primary/j").out


def test_squeue_shows_the_deadline_of_an_arrays_task(lab: Lab) -> None:
    lab.stage.fleet.hold_tasks()
    lab.stage.submit("user--cy/rival", 3, **LONG)
    lab.stage.submit("user--ana/a", 1, tasks=1, reservation="r", **LONG)
    lab.stage.fleet.advance(2)
    assert lab.run("ana", "squeue", "-h", "-u", "ana", "-o", "%T %l").out.startswith("RUNNING 1:5")


def test_a_members_server_runs_for_weeks_once_an_operator_has_extended_it(lab: Lab) -> None:
    server = a_gpu_bundle(0)
    assert "ask an operator to extend its time limit" in apply(lab.stage, "bundle", "user--ben/llm", server, BEN)
    patch = {"spec": {"jobs": [{"jobName": "j", "timeLimitSeconds": 720 * HOUR}]}}
    extend = ("patch", "bundle/llm", "--type", "strategic", "--patch", json.dumps(patch))
    assert lab.run("ben", *extend).code != 0
    assert lab.run("root", "-n", "user--ben", *extend).code == 0
    apply(lab.stage, "bundle", "user--ben/llm", server, BEN)
    assert lab.stage.job("user--ben/llm").spec.time_limit_seconds == 720 * HOUR


def test_a_member_is_not_told_to_run_an_administrators_command(lab: Lab) -> None:
    lab.stage.submit("user--ana/a", 1, **LONG)
    lab.stage.fleet.disconnect("n1")
    lab.stage.fleet.advance(200, step=20)
    command = "`rmctl node lost n1`"
    assert f"with {command}" in lab.run("root", "-n", "user--ana", "why", "job/a/primary/j").out
    for args in (("why", "job/a/primary/j"), ("describe", "job/a/primary/j"), ("get", "jobs"), ("describe", "node/n1")):
        lines = [line for line in lab.run("ana", *args).out.splitlines() if "rmctl node lost" in line]
        assert [line for line in lines if "fleet administrator" not in line] == []
    page = re.sub(r"(?s)<pre.*?</pre>", "", lab.page("ana", "/ui/job/a.primary.j?project=user--ana"))
    assert [line for line in page.splitlines() if "rmctl node lost" in line and "fleet administrator" not in line] == []


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("Run `rmctl -n user--a resume job/x`", "Ask a fleet administrator to run `rmctl -n user--a resume job/x`"),
        ("until you run `rmctl uncordon n1`", "until a fleet administrator runs `rmctl uncordon n1`"),
        ("waiting for `rmctl node lost n1`", "waiting for a fleet administrator's `rmctl node lost n1`"),
        ("see `rmctl why node/n1`", "see `rmctl describe node/n1`"),
        ("run `rmctl edit pool/default`", "ask a fleet administrator to run `rmctl edit pool/default`"),
        ("run `rmctl restart bundle/x`", "run `rmctl restart bundle/x`"),
    ],
)
def test_messages_are_reworded_for_a_member(message: str, expected: str) -> None:
    assert for_member(message) == expected
    assert for_member(expected) == expected


def test_the_client_knows_which_fleet_kinds_a_member_may_read() -> None:
    assert set(SHARED_KINDS) == set(projects.SHARED_KINDS)


@pytest.mark.parametrize("is_overrun", [False, True])
def test_a_job_that_waits_for_maintenance_says_so(lab: Lab, is_overrun: bool) -> None:
    """Only ana has a booking."""
    for node in ("n1", "n2"):
        window = {"startAt": later(lab.stage, 10), "endAt": later(lab.stage, 100), "whenEmpty": "keep"}
        lab.stage.fleet.write(lambda tx, node=node, window=window: drains.request(tx, node, window))
    lab.stage.fleet.advance(20, step=10)
    for who in ("ana", "ben"):
        lab.stage.submit(f"user--{who}/a", 1, **LONG)
    lab.stage.fleet.advance(120 if is_overrun else 10, step=10)
    state = "is still in maintenance, which was to end at" if is_overrun else "is in maintenance until"
    for who in ("ana", "ben"):
        assert lab.run(who, "squeue", "-h", "-u", who, "-o", "%r").out == "Maintenance\n"
        why = lab.run(who, "why", "job/a/primary/j").out
        assert why.startswith("job/a/primary/j is waiting for maintenance to end.")
        assert re.search(rf"n1 +{state} [-0-9]+ [0-9:]+ CES?T", why)
        assert re.search(r"Next: .*fleet administrator.*uncordon n1", why)
        assert not re.search("edit bundle|makeRoom|node join", why)


def test_a_job_gets_one_warning_about_its_holders_bookings(lab: Lab) -> None:
    end = lab.stage.get("reservation", "user--cy/idle").status.start + 4 * HOUR
    for name, hours in (("tomorrow", 20), ("second", 5), ("first", 4)):
        start = rfc3339(int(end) + (hours - 4) * HOUR)
        book(lab.stage, 1, f"user--ben/{name}", BEN, start=start)
    (warning,) = apply(
        lab.stage, "bundle", "user--ben/b", a_gpu_bundle(1, **LONG | {"seconds": 30 * HOUR}), BEN
    ).splitlines()
    assert warning.startswith(f"reservation/first and what directly follows it end at {rfc3339(int(end) + 2 * HOUR)};")


def test_the_calendar_page_admits_a_queued_booking(lab: Lab) -> None:
    lab.stage.delete("user--ana/r", "reservation")
    book(lab.stage, name="user--ben/more", caller=BEN, durationSeconds=2 * HOUR)
    page = lab.page("root", "/ui/reservations")
    assert "1 of 2 reservations is queued." in page
    assert "Time in state" in page
    assert ">Duration<" not in page


def test_the_calendars_show_the_reason_for_maintenance_to_those_who_may_read_the_drain(lab: Lab) -> None:
    lab.stage.fleet.write(
        lambda tx: drains.request(tx, "n1", {"startAt": later(lab.stage, 9 * HOUR), "reason": OWN_TEXT})
    )
    lab.stage.fleet.advance(2)
    for who in ("root", "ben"):
        may_read = lab.run(who, "get", "drain/n1").code == 0
        assert may_read == (who == "root")
        assert (OWN_TEXT in lab.run(who, "get", "reservations", "-A").out) == may_read
        assert ("kernel" in lab.page(who, "/ui/reservations")) == may_read
    assert OWN_TEXT in lab.run("root", "describe", "drain/n1").out


def test_describe_and_why_leave_a_members_own_text_alone(lab: Lab) -> None:
    lab.stage.fleet.hold_tasks()
    array = a_gpu_bundle(1, tasks={"matrix": {"note": [OWN_TEXT]}}, command=["echo", OWN_TEXT], **LONG)
    apply(lab.stage, "bundle", "user--ana/a", array, ANA)
    assert lab.run("ana", "annotate", "bundle/a", f"note={OWN_TEXT}").code == 0
    lab.stage.fleet.advance(2)
    lab.stage.fleet.finish(0, 1)
    lab.stage.fleet.advance(2)
    texts = [
        lab.run("ana", *verb, target).out
        for verb in (("why",), ("describe", "--effective"))
        for target in ("job/a/primary/j", "bundle/a")
    ]
    assert f"note={OWN_TEXT}" in texts[0]
    assert [line for text in texts for line in text.splitlines() if "kernel" in line and OWN_TEXT not in line] == []


def test_a_job_that_its_bookings_end_has_stopped_names_requeue(lab: Lab) -> None:
    book(lab.stage, 3, "user--ben/next", BEN, start=rfc3339(lab.stage.get("reservation", "user--ana/r").status.end))
    lab.stage.submit("user--ana/a", 3, reservation="r", **LONG)
    lab.stage.submit("user--ben/b", 3, reservation="next", **LONG)
    lab.stage.fleet.advance(2 * HOUR, step=600)
    why = lab.run("ana", "why", "job/a/primary/j").out
    assert "its reservation on n1 has ended; it runs again only if submitted with --requeue" in why
    assert "onRuntimeFailure" not in why


def test_a_pool_does_not_add_up_bookings_that_follow_each_other(lab: Lab) -> None:
    for day in (1, 2, 3):
        lab.stage.reserve(
            f"day-{day}", 1, start=later(lab.stage, day * 24 * HOUR), durationSeconds=HOUR, amounts={"vcpuMilli": 3000}
        )
    lab.stage.fleet.advance(2)
    nodes = [lab.stage.fleet.get(f"node/{name}").status.capacity["vcpu"].reserved for name in ("n1", "n2")]
    assert f"{sum(nodes):g} of " in lab.run("root", "get", "pool/local").out
