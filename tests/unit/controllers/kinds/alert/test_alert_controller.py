"""The alert controller reports each problem once after a delay, and again when it is resolved."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.resources.kinds.alert import AlertSpec, WatchedProblem
from rmctl.resources.names import Ref
from rmctl.resources.records.problem import ProblemCondition
from rmctl.resources.validation import Invalid, parse
from tests.support.alert_stage import CHAT, OPS, AlertStage

PAGER = CHAT | {"format": "pagerduty"}


@pytest.fixture
def watch() -> AlertStage:
    """An alert that has already sent its test message."""
    watch = AlertStage()
    watch.run()
    return watch.after(100)


def test_a_new_or_changed_alert_sends_a_test():
    watch = AlertStage(OPS, CHAT)
    sent = watch.run()
    assert [(effect.target, effect.request["subject"]) for effect in sent] == [
        ("ops@example.org", "rmctl: test of alert ops"),
        ("secret chat/hook", "rmctl: test of alert ops"),
    ]
    assert watch.after(1).run() == []
    watch.alert = replace(watch.alert, generation=2)
    assert len(watch.run()) == 2
    assert watch.after(1).run() == []
    assert watch.ready == (
        "True",
        "Watching",
        "0 open problems; last message at 1970-01-12T13:46:41Z; recipients: ops@example.org, secret chat/hook",
    )


def test_a_problem_is_reported_once_after_its_delay_and_once_when_resolved(watch):
    watch.problem("site")
    assert watch.after(29).run() == []
    (sent,) = watch.after(1).run()
    assert sent.request["subject"] == "rmctl: bundle/site NoCopyRunning"
    assert (
        sent.request["text"]
        == "- bundle/site since 1970-01-12T13:48:20Z: no replica is fully running\n  rmctl why bundle/site"
    )
    assert watch.after(3600).run() == []
    watch.resolve("site")
    assert watch.run() == watch.after(599).run() == []
    (sent,) = watch.after(1).run()
    assert sent.request["text"] == "Resolved:\n- bundle/site Available, after 1h"
    assert watch.after(3600).run() == []


def test_a_lost_node_and_the_affected_bundles_are_reported_together():
    watch = AlertStage(scope="all")
    watch.run()
    watch.after(100).problem("site")
    lost = ProblemCondition(Ref("node", "m1"), "u-m1", "Ready", "Lost", "is lost", watch.now, {})
    watch.problems.append(lost)
    watch.problems.append(lost._replace(uid="u-m2", ref=Ref("node", "m2"), reason="Silent"))
    assert watch.after(29).run() == []
    (sent,) = watch.after(1).run()
    assert sent.request["subject"] == "rmctl: 2 problems"
    assert "rmctl why node/m1" in sent.request["text"]


def test_a_short_problem_is_never_reported(watch):
    watch.problem("site")
    watch.after(20).run()
    watch.resolve("site")
    assert watch.after(100).run() == []


def test_two_hundred_simultaneous_problems_produce_one_message(watch):
    for number in range(200):
        watch.problem(f"site-{number:03}")
    (sent,) = watch.after(60).run()
    lines = sent.request["text"].splitlines()
    assert (sent.request["subject"], len(lines), lines[-1]) == (
        "rmctl: 200 problems",
        21,
        "- and 190 more: rmctl get resources --problems",
    )
    assert len(sent.request["items"]) == 10


def test_a_destination_gets_at_most_one_message_per_minute(watch):
    watch.problem("one")
    assert len(watch.after(30).run()) == 1
    watch.problem("two")
    assert watch.after(59).run() == []
    (sent,) = watch.after(1).run()
    assert sent.request["subject"] == "rmctl: bundle/two NoCopyRunning"


def test_an_ongoing_problem_triggers_reminders(watch):
    watch.problem("site")
    watch.after(30).run()
    assert watch.after(23 * 3600).run() == []
    assert watch.after(3600).text().startswith("Still open:\n- bundle/site since ")
    watch.alert = replace(watch.alert, spec=parse(AlertSpec, {"to": [OPS], "repeatHours": 0}))
    assert watch.after(1000 * 3600).run() == []


def test_a_problem_whose_condition_changes_without_clearing_is_reported_once(watch):
    watch.problem("site")
    watch.after(30).run()
    watch.after(100)
    watch.problems = [watch.problems[0]._replace(since=watch.now)]
    watch.problem("other")
    watch.after(30).run()
    assert watch.after(100).run() == []


def test_a_slow_destination_does_not_delay_others_and_catches_up():
    watch = AlertStage(OPS, CHAT)
    first = watch.run()[0]
    watch.records[first.key] = watch.record(first, "pending", "Connection refused")
    watch.problem("site")
    assert [effect.target for effect in watch.after(100).run()] == ["secret chat/hook"]
    assert watch.ready == ("False", "Undeliverable", "cannot deliver to ops@example.org: Connection refused")
    watch.records[first.key] = watch.record(first, "rejected", "Connection refused; gave up after an hour")
    (sent,) = watch.after(100).run()
    assert (sent.target, sent.request["subject"]) == ("ops@example.org", "rmctl: bundle/site NoCopyRunning")


def test_a_resolution_is_resent_if_its_delivery_failed(watch):
    watch.problem("site")
    watch.after(30).run()
    watch.resolve("site")
    watch.run()
    for _ in range(2):
        (lost,) = watch.after(3600).run(delivered=False)
        assert watch.run() == []
        watch.records[lost.key] = watch.record(lost, "rejected", "gave up after an hour")
    assert watch.after(3600).text().startswith("Resolved:\n- bundle/site Available")
    assert watch.after(3600).run() == []


def test_removing_a_destination_cancels_its_pending_messages():
    watch = AlertStage(OPS, CHAT)
    watch.run(delivered=False)
    watch.alert = replace(watch.alert, spec=parse(AlertSpec, {"to": [CHAT]}), generation=2)
    watch.run()
    assert [record.target for record in watch.records.values() if record.cancelled] == ["ops@example.org"]


def test_a_duplicate_destination_gets_one_message():
    assert len(AlertStage(OPS, OPS).run()) == 1


def test_the_status_lists_when_each_problem_is_due(watch):
    watch.problem("late", "Stalled", reason="InvalidSpec")
    watch.problem("never", "Ready", reason="Starting")
    watch.problem("soon")
    watch.run()
    assert watch.alert.status.problems == (
        WatchedProblem(resource="bundle/soon", reason="NoCopyRunning", due_at=watch.now + 30),
        WatchedProblem(resource="bundle/late", reason="InvalidSpec", due_at=watch.now + 300),
    )


def test_only_the_named_conditions_and_reasons_are_reported():
    watch = AlertStage(after={"RestartCeiling": 0})
    watch.run()
    watch.problem("a", "Stalled", reason="RestartCeiling")
    watch.problem("b", "Stalled", reason="InvalidSpec")
    assert [effect.request["subject"] for effect in watch.after(1000).run()] == ["rmctl: bundle/a RestartCeiling"]


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"to": []}, "to: "),
        ({"to": [{"mail": "ops"}]}, '"ops" is not a valid email address'),
        ({"to": [{"mail": "a@b\nBcc: c@d"}]}, "is not a valid email address"),
        ({"to": [OPS, {"mail": "a@["}]}, r'to\[1].mail: "a@\[" is not a valid email address'),
        ({"to": [{"mail": "a:b@example.org"}]}, "is not a valid email address"),
        ({"to": [{"mail": "a:b@example.org;"}]}, "is not a valid email address"),
        ({"to": [{"mail": "(" * 900 + "a@b"}]}, "is not a valid email address"),
        ({"to": [OPS | {"format": "slack"}]}, "applies only to a url"),
        ({"to": [{}]}, "expected either mail or url"),
        ({"to": [OPS], "selector": "team in"}, "selector: "),
        ({"to": [OPS], "after": {"Ready": -1}}, "after.Ready: "),
    ],
)
def test_an_invalid_alert_spec_is_rejected(spec, message):
    with pytest.raises(Invalid, match=message.replace(".", r"\.")):
        parse(AlertSpec, spec)


@pytest.mark.parametrize("address", ["ops+a@example.org", "zoë@bücher.example", "root@[127.0.0.1]", "a@b.org,c@d.org"])
def test_unusual_but_valid_addresses_are_accepted(address):
    assert parse(AlertSpec, {"to": [{"mail": address}]}).to[0].mail == address


def test_a_stored_alert_with_a_malformed_address_still_loads():
    assert AlertSpec.model_validate({"to": [{"mail": "a@["}]}).to[0].label == "a@["


def test_a_second_outage_is_reported_in_the_same_incident():
    watch = AlertStage(PAGER)
    watch.run()

    def triggers(seconds: int) -> list[str]:
        effects = [effect for _ in range(seconds // 10) for effect in watch.after(10).run()]
        return [f"{event['action']} {event['key']}" for effect in effects for event in effect.request["events"]]

    watch.after(100).problem("site")
    assert triggers(100) == ["trigger rmctl/a-1/2"]
    watch.resolve("site")
    assert triggers(120) == []
    watch.problem("site")
    assert triggers(30) == ["trigger rmctl/a-1/2"]
    assert triggers(3600) == []


def test_twenty_outages_in_two_hours_send_few_messages_and_are_resolved_once(watch):
    subjects = []
    for _ in range(20):
        watch.problem("site")
        subjects += [effect.request["subject"] for _ in range(6) for effect in watch.after(10).run()]
        watch.resolve("site")
        subjects += [effect.request["subject"] for _ in range(30) for effect in watch.after(10).run()]
    assert subjects == ["rmctl: bundle/site NoCopyRunning"] * 5
    assert [effect.request["subject"] for effect in watch.after(310).run()] == [
        "rmctl: resolved: bundle/site Available"
    ]


def test_the_outages_of_a_crash_loop_are_one_message(watch):
    loop, sent = watch.problem("site", "CrashLooping", reason="RepeatedExit"), []
    for _ in range(20):
        watch.problem("site")
        sent += [effect for _ in range(6) for effect in watch.after(10).run()]
        watch.problems = [loop]
        sent += watch.after(10).run() + watch.after(290).run()
    assert len(sent) == 1


def test_a_problem_that_gives_way_to_waiting_is_resolved(watch):
    problem = watch.problem("site", "Ready", reason="JobNotReady")
    assert watch.run() == []
    assert len(watch.after(900).run()) == 1
    watch.problems = [problem._replace(reason="Scheduled", nature="waiting")]
    assert watch.run() == []
    assert watch.after(600).text().startswith("Resolved:")


def test_a_message_counts_as_sent_only_once_it_is_delivered():
    watch = AlertStage()
    (sent,) = watch.run(delivered=False)
    watch.after(10).run()
    assert watch.ready == ("True", "Watching", "0 open problems; sending to ops@example.org")
    assert (watch.alert.status.last_sent_at, watch.events) == (None, [])
    watch.records[sent.key] = replace(watch.records[sent.key], state="applied", completed_at=watch.now + 0.0004)
    assert watch.run() == watch.run() == []
    assert (watch.alert.status.last_sent_at, watch.events) == (watch.now, ["AlertSent"])


def test_an_alert_stays_undeliverable_until_a_message_gets_through(watch):
    watch.problem("site")
    (lost,) = watch.after(30).run(delivered=False)
    watch.records[lost.key] = watch.record(lost, "rejected", "gave up after an hour")
    (again,) = watch.after(3600).run(delivered=False)
    watch.run()
    assert watch.ready[:2] == ("False", "Undeliverable")
    watch.records[again.key] = watch.record(again, "applied")
    watch.run()
    assert watch.ready[:2] == ("True", "Watching")


def test_correcting_the_format_replaces_the_undelivered_message():
    watch = AlertStage(CHAT)
    watch.problem("site")
    (undelivered,) = watch.after(30).run(delivered=False)
    watch.alert = replace(watch.alert, spec=parse(AlertSpec, {"to": [CHAT | {"format": "discord"}]}), generation=2)
    (sent,) = watch.run()
    assert (undelivered.request["to"], watch.records[undelivered.key].cancelled) == (CHAT, True)
    assert (sent.request["to"]["format"], sent.request["subject"]) == ("discord", "rmctl: bundle/site NoCopyRunning")


def pages(watch: AlertStage, **options: bool) -> list[tuple[str, int]]:
    """Advance one minute and return the action and incident number of each PagerDuty event."""
    events = [event for effect in watch.after(60).run(**options) for event in effect.request["events"]]
    return [(event["action"], int(event["key"].rpartition("/")[2])) for event in events]


def test_problems_reported_together_share_an_incident_until_all_are_resolved():
    watch = AlertStage(PAGER, resolveAfterSeconds=0)
    watch.problem("a")
    watch.problem("b")
    assert pages(watch) == [("trigger", 1)]
    watch.resolve("a")
    assert pages(watch) == []
    watch.problem("a")
    assert pages(watch) == [("trigger", 2)]
    assert pages(watch.after(24 * 3600)) == [("trigger", 1), ("trigger", 2)]
    watch.resolve("b")
    watch.problem("c")
    assert pages(watch) == [("trigger", 4), ("resolve", 1)]


def test_an_incident_keeps_its_key_after_a_failed_delivery():
    watch = AlertStage(PAGER, resolveAfterSeconds=0)
    watch.problem("a")
    assert pages(watch) == [("trigger", 1)]
    watch.problem("b")
    assert pages(watch, delivered=False) == [("trigger", 2)]
    watch.records["send/2"] = replace(watch.records["send/2"], state="rejected")
    assert pages(watch) == [("trigger", 1), ("trigger", 2)]
    watch.problems.clear()
    assert pages(watch) == [("resolve", 1), ("resolve", 2)]


def test_many_incidents_are_resolved_ten_per_message():
    watch = AlertStage(PAGER, resolveAfterSeconds=0)
    for number in range(12):
        watch.problem(f"site-{number}")
        pages(watch)
    watch.problems.clear()
    resolves = [("resolve", number) for number in range(1, 13)]
    assert [pages(watch) for _ in range(3)] == [resolves[:10], resolves[10:], []]


@pytest.mark.parametrize("output", ["\x1b[31m0 rows\x1b[0m", "\x1b]0;title\x070 rows", "0 rows\x08\x9b"])
def test_a_message_has_none_of_the_terminal_codes_in_a_programs_output(watch, output):
    site = Ref("bundle", "site", "default")
    watch.problems.append(
        ProblemCondition(site, "u-site", "Available", "NoCopyRunning", f"failed: {output}", watch.now, {})
    )
    (sent,) = watch.after(30).run()
    assert sent.request["text"].endswith(": failed: 0 rows\n  rmctl why bundle/site")
    assert sent.request["items"][0]["message"] == "failed: 0 rows"
