"""Related conditions on a bundle and its jobs are grouped into one message, incident and resolution."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.messages import fix_and_restart
from rmctl.resources.labels import SCHEDULE_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.problem import ProblemCondition, Root
from tests.support.alert_stage import CHAT, OPS, AlertStage

PAGER = CHAT | {"format": "pagerduty"}
DAY = 24 * 3600


@pytest.fixture
def watch() -> AlertStage:
    """An alert with email and PagerDuty destinations that has already sent its test messages."""
    watch = AlertStage(OPS, PAGER)
    watch.run()
    return watch.after(100)


def job_problem(watch: AlertStage, name: str, condition: str, reason: str, *, cron: bool = False) -> None:
    """Replace the problems of one job in the bundle `site`."""
    ref, labels = Ref("job", f"site.primary.{name}", "default"), {SCHEDULE_LABEL: "true"} if cron else {}
    watch.resolve(ref.name)
    watch.problems += [
        ProblemCondition(ref, f"j-{name}", type_, why, "exit 1", watch.now, labels, owner="u-site")
        for type_, why in {"Ready": "Recovering", condition: reason}.items()
    ]


def notifications(watch: AlertStage, minutes: int = 20) -> tuple[list[str], list[str]]:
    """Advance the clock and return the email subjects and PagerDuty events sent in that time."""
    requests = [effect.request for _ in range(minutes * 2) for effect in watch.after(30).run()]
    events = [event for request in requests for event in request.get("events", ())]
    return (
        [request["subject"].removeprefix("rmctl: ") for request in requests if "subject" in request],
        [f"{event['action']} {event['key'].rpartition('/')[2]}" for event in events],
    )


def break_bundle(watch: AlertStage) -> None:
    job_problem(watch, "web", "Stalled", "RestartCeiling")
    job_problem(watch, "cache", "Ready", "Broken")
    watch.problem("site")
    watch.problem("site", "Stalled", reason="RestartCeiling")


def test_a_job_that_crashes_until_it_breaks_its_bundle_is_one_problem(watch):
    job_problem(watch, "web", "CrashLooping", "RepeatedExit")
    assert notifications(watch) == (["job/site/primary/web RepeatedExit"], ["trigger 4"])
    break_bundle(watch)
    assert notifications(watch) == ([], [])
    assert notifications(watch.after(DAY)) == (["1 still open"], ["trigger 4"])
    watch.problems.clear()
    assert notifications(watch) == (["resolved: job/site/primary/web CrashLooping"], ["resolve 4"])


def test_an_unschedulable_job_is_reported_once_with_the_cause(watch):
    job_problem(watch, "web", "Unschedulable", "NoFit")
    watch.problem("site")
    mail, _ = watch.after(30).run()
    assert mail.request["text"].endswith(
        ": no replica is fully running; job/site/primary/web: exit 1\n  rmctl why bundle/site"
    )
    assert notifications(watch) == ([], [])
    watch.problems.clear()
    assert notifications(watch) == (["resolved: bundle/site Available"], ["resolve 4"])


def test_an_outage_is_reported_if_the_known_problem_does_not_explain_it(watch):
    job_problem(watch, "web-2", "Unschedulable", "NoFit")
    assert notifications(watch) == (["job/site/primary/web-2 NoFit"], ["trigger 4"])
    job_problem(watch, "web", "Ready", "NodeSilent")
    watch.problem("site")
    assert notifications(watch) == (["bundle/site NoCopyRunning"], ["trigger 6"])
    watch.resolve("site")
    watch.resolve("site.primary.web")
    assert notifications(watch) == (["resolved: bundle/site Available"], ["resolve 6"])


def test_a_problem_that_outlasts_an_outage_is_reported_afterwards(watch):
    job_problem(watch, "web-2", "Unschedulable", "NoFit")
    watch.problem("site")
    notifications(watch)
    watch.resolve("site")
    assert notifications(watch) == (
        ["resolved: bundle/site Available", "job/site/primary/web-2 NoFit"],
        ["resolve 4", "trigger 8"],
    )


def test_cron_jobs_and_policy_violations_hide_no_other_problem(watch):
    watch.problem("site", "ResilienceDegraded", reason="SameAz")
    subjects, _ = notifications(watch)
    for name, cron in (("backup", True), ("report", True), ("web", False)):
        job_problem(watch, name, "Stalled", "InvalidSpec", cron=cron)
        subjects += notifications(watch)[0]
    jobs = [f"job/site/primary/{name} InvalidSpec" for name in ("backup", "report", "web")]
    assert subjects == ["bundle/site SameAz", *jobs]


def test_an_undelivered_problem_is_repeated_in_its_current_state_under_the_same_key(watch):
    job_problem(watch, "web", "CrashLooping", "RepeatedExit")
    for effect in watch.after(30).run():
        watch.records[effect.key] = watch.record(effect, "rejected", "gave up after an hour")
    break_bundle(watch)
    assert notifications(watch.after(3600)) == (["bundle/site NoCopyRunning"], ["trigger 4"])


def test_a_problem_stored_without_a_group_is_assigned_one(watch):
    job_problem(watch, "web", "CrashLooping", "RepeatedExit")
    notifications(watch)
    stored = watch.alert.status.model_dump(exclude={"deliveries": {"__all__": {"reported": {"__all__": {"group"}}}}})
    watch.alert = replace(watch.alert, status=watch.alert.status.model_validate(stored, by_name=True))
    watch.run()
    break_bundle(watch)
    assert notifications(watch) == ([], [])


def test_the_text_states_the_cause_once_and_its_commands_name_the_project(watch):
    for number in range(11):
        message, unready = fix_and_restart("web: exit 1", Ref("bundle", "b", "shop")), "web failed: exit 1"
        ref = Ref("bundle", f"b{number}", "shop")
        watch.problems.append(ProblemCondition(ref, ref.name, "Stalled", "RestartCeiling", message, 0.0, {}, unready))
    mail, _ = watch.run()
    lines = mail.request["text"].splitlines()
    assert [*lines[:2], lines[-1]] == [
        (
            "- shop: bundle/b0 since 1970-01-01T00:00:00Z: web: exit 1. "
            "Fix the cause, then run `rmctl -n shop restart bundle/b --failed`"
        ),
        "  rmctl -n shop why bundle/b0",
        "- and 1 more: rmctl -n shop get resources --problems",
    ]


def outage(watch: AlertStage, name: str, node: str, summary: str) -> None:
    problem = watch.problem(name)
    watch.problems[-1] = problem._replace(root=Root(Ref("node", node), "Lost", summary))


def test_a_message_names_each_problems_root_cause(watch):
    outage(watch, "site", "n1", "n1 is lost.")
    mail, _ = watch.after(30).run()
    assert [item["cause"] for item in mail.request["items"]] == [{"resource": "node/n1", "reason": "Lost"}]
    assert mail.request["text"].splitlines()[1:] == ["  cause: node/n1 Lost", "  rmctl why bundle/site"]


def test_with_per_cause_each_cause_has_one_message_and_one_incident():
    watch = AlertStage(OPS, PAGER, perCause=True)
    watch.run()
    outage(watch, "site", "n1", "n1 is lost.")
    outage(watch, "shop", "n2", "n2 is not responding.")
    outage(watch, "blog", "n1", "n1 is lost.")
    assert notifications(watch, 1) == (["n1 is lost.", "n2 is not responding."], ["trigger 4", "trigger 6"])
    outage(watch, "wiki", "n1", "n1 is lost.")
    assert notifications(watch) == ([], [])
    outage(watch, "docs", "n3", "n1 and n3 are lost.")
    assert notifications(watch) == (["n1 and n3 are lost."], ["trigger 8"])
    watch.problems.clear()
    assert notifications(watch) == (["3 resolved"], ["resolve 4", "resolve 6", "resolve 8"])
