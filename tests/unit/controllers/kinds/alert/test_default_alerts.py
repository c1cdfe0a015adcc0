"""With default settings, a job that never succeeds raises one alert."""

from __future__ import annotations

import runpy
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from rmctl.resources.names import Ref
from rmctl.resources.reasons import DECLARATIONS, CommonReason, list_alerting, nature_of, rows_of
from rmctl.resources.records.problem import ProblemCondition
from tests.architecture.tree import ROOT
from tests.support.alert_stage import AlertStage
from tests.support.indexed import problems_of
from tests.support.job_stage import JobStage, a_job, complete_start

MIDNIGHT = 1_798_070_400.0
EVERY_MINUTE = {"cron": "* * * * *"}
STEP_SECONDS = 10


def stage(**spec: Any) -> JobStage:
    return JobStage(a_job(**spec), now=MIDNIGHT).node("node-a")


def alerts(harness: JobStage, node: Callable[[JobStage], None], minutes: int = 15) -> list[tuple[str, str, str]]:
    """Return the state, condition and reason of each alert item sent while `node` acts as the agent."""
    watch, items = AlertStage(), []
    for _ in range(minutes * 60 // STEP_SECONDS):
        harness.after(STEP_SECONDS).settle()
        node(harness)
        watch.now, watch.problems = harness.now, list(problems_of(harness.job))
        items += [item for effect in watch.run() for item in effect.request["items"]]
    return [(item["state"], item["condition"], item.get("reason", "")) for item in items]


def running_for(seconds: float, code: int = 0) -> Callable[[JobStage], None]:
    """Return a fake agent that handles starts and stops, and whose processes exit after `seconds`."""
    started: dict[str, float] = {}

    def node(harness: JobStage) -> None:
        for effect in [record for record in harness.effects.values() if record.state == "pending"]:
            if effect.kind == "StartJob":
                started[complete_start(harness).instance_id] = harness.now
            else:
                harness.respond(effect.key, "applied").report("exited", started.popitem()[0], signal=15).run()
        if harness.now >= started.get(harness.instance_id, harness.now + 1) + seconds:
            del started[harness.instance_id]
            harness.ended(code=code, ran=seconds)

    return node


@pytest.mark.parametrize("overlap", ["skip", "replace"])
def test_a_cron_job_whose_runs_never_finish_raises_one_alert(overlap: str) -> None:
    harness = stage(schedule=EVERY_MINUTE | {"overlap": overlap})
    assert alerts(harness, running_for(9999)) == [("problem", "RunOverdue", "NotFinished")]


def test_an_unschedulable_cron_job_raises_one_alert() -> None:
    harness = stage(schedule=EVERY_MINUTE, requirements={"requiredCapacity": 10})
    assert alerts(harness, running_for(1)) == [("problem", "RunOverdue", "NotStarted")]


def test_a_cron_job_that_always_fails_raises_one_alert() -> None:
    assert alerts(stage(schedule=EVERY_MINUTE), running_for(1, code=1)) == [("problem", "Ready", "RunFailed")]


def test_a_cron_job_that_overlaps_but_succeeds_raises_no_alert() -> None:
    assert alerts(stage(schedule=EVERY_MINUTE), running_for(90)) == []


@pytest.mark.parametrize("end", ["success", "suspension"])
def test_a_cron_job_stops_being_overdue(end: str) -> None:
    harness, node = stage(schedule=EVERY_MINUTE), running_for(9999)
    alerts(harness, node, minutes=3)
    assert harness.condition_tuple("RunOverdue") == (
        "True",
        "NotFinished",
        "run scheduled for 2026-12-24T00:01:00Z has not finished; 2 later runs skipped",
    )
    (harness.ended(code=0) if end == "success" else harness.spec(active=False)).settle()
    assert harness.condition_tuple("RunOverdue") is None


@pytest.mark.parametrize("uptime_seconds", [0, 12, 120])
def test_a_crash_looping_service_raises_one_alert(uptime_seconds: float) -> None:
    harness = stage(requirements={"maxRestartsPerHour": 1000})
    reported = alerts(harness, running_for(uptime_seconds, code=1), minutes=20)
    assert reported == [("problem", "CrashLooping", "RepeatedExit")]


@pytest.mark.parametrize(
    ("condition", "reason", "expected"),
    [
        ("Available", "NoCopyRunning", ["bundle/site"]),
        ("CrashLooping", "RepeatedExit", ["bundle/site"]),
        ("Stalled", "JobDropped", ["bundle/site", "job/main"]),
    ],
)
def test_a_crash_loop_is_not_reported_separately_from_the_outage_it_causes(condition, reason, expected) -> None:
    watch, harness = AlertStage(), stage(requirements={"maxRestartsPerHour": 1000})
    owner = watch.problem("site", condition, reason=reason)
    alerts(harness, running_for(0, code=1), minutes=3)
    job = replace(harness.job, owner=owner.uid, ref=Ref("job", "main", "default"))
    watch.problems += problems_of(job)
    watch.now = harness.now + 60
    (sent,) = watch.run()
    assert [item["resource"] for item in sent.request["items"]] == expected


def test_an_overdue_cron_job_that_is_reported_as_stalled_is_not_reported_again() -> None:
    watch = AlertStage()
    watch.problem("backup", "Stalled", reason="NoProgram")
    watch.after(60).problem("backup", "RunOverdue", reason="NotStarted")
    assert [effect.request["subject"] for effect in watch.after(240).run()] == ["rmctl: bundle/backup NoProgram"]
    assert watch.after(3600).run() == []
    watch.problems[0] = watch.problems[0]._replace(since=watch.now)  # each run retries the program
    assert watch.after(60).run() == []


def seconds_until_alert(kind: str, reason: str, condition: str = "Ready") -> int | None:
    watch = AlertStage()
    watch.run()  # the greeting of a new alert
    since = watch.after(60).now
    watch.problems.append(
        ProblemCondition(Ref(kind, "x"), "u", condition, reason, "", since, {}, nature=nature_of(kind, reason))
    )
    for seconds in (0, 30, 300, 900, 3600):
        watch.now = since + seconds
        if watch.run():
            return seconds
    return None


def test_every_reason_for_which_clients_are_not_served_alerts() -> None:
    delays = {
        f"{kind} {name}": seconds_until_alert(kind, name)
        for kind in ("route", "edge", "address")
        for names, meaning in rows_of(DECLARATIONS[kind])
        for name in names
        if meaning.nature not in ("healthy", "ended")
    }
    assert [name for name, seconds in delays.items() if not seconds] == []
    assert [delays[f"route {name}"] for name in ("NoBackend", "NoEdge", "NotRenewed")] == [30, 300, 3600]
    assert delays.items() <= {(f"{row.kind} {row.reason}", row.seconds) for row in list_alerting()}


def test_every_problem_alerts_within_a_quarter_of_an_hour_and_nothing_else_does() -> None:
    delays = {
        (kind, name): seconds_until_alert(kind, name)
        for kind, declaration in DECLARATIONS.items()
        for names, meaning in (*rows_of(declaration), *rows_of(CommonReason))
        for name in names
        if meaning.nature not in ("healthy", "ended")  # these are Ready, or finished
    }
    waiting = {each for each in delays if nature_of(*each) == "waiting"}
    assert {delays[each] for each in waiting} == {None}
    assert {each for each, seconds in delays.items() if seconds is None or seconds > 900} - waiting == {
        ("route", "NotRenewed"),
        *(("job", name) for name in ("Busy", "Active")),
        *(("bundle", name) for name in ("Starting", "Stopping", "RollingOut")),
        *(("node-service", name) for name in ("Starting", "RollingOut")),
        ("template", "RollingOut"),
    }
    examples = (("node", "AgentFailed"), ("volume", "RestoreFailed"), ("job", "Pulling"), ("bundle", "Paused"))
    assert [delays[each] for each in examples] == [300, 900, 900, 900]


def test_other_kinds_do_not_alert_sooner_because_they_share_such_a_name() -> None:
    names = {kind: {name for row, _ in rows_of(rows) for name in row} for kind, rows in DECLARATIONS.items()}
    of_traffic = names.pop("route") | names.pop("edge") | names.pop("address")
    shared = [(kind, name) for kind in names for name in names[kind] & of_traffic]
    assert [each for each in shared if seconds_until_alert(*each) in (0, 30)] == []
    assert seconds_until_alert("node", "Unreachable", "Schedulable") is None


def test_a_route_is_not_reported_separately_from_the_outage_of_its_bundle() -> None:
    watch = AlertStage()
    owner = watch.problem("site")
    route = owner._replace(ref=Ref("route", "x"), uid="r", condition="Ready", reason="NoBackend", owner=owner.uid)
    watch.problems.append(route)
    (sent,) = watch.after(30).run()
    assert [item["resource"] for item in sent.request["items"]] == ["bundle/site"]


def test_the_prometheus_rules_follow_the_table_of_reasons() -> None:
    generator = runpy.run_path(str(ROOT / "docs" / "tools" / "prometheus_rules.py"))
    rules = generator["RULES"].read_text(encoding="utf-8")
    assert generator["with_generated"](rules) == rules, "python docs/tools/prometheus_rules.py"
