"""Each problem is reported once, after it has lasted, and once more when it is over."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.kinds.alert.controller import AlertController, AlertView
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources.kinds.alert import Alert, AlertSpec, AlertStatus, WatchedProblem
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.resources.records.problem import Problem
from rmctl.resources.validation import Invalid, parse

START = 1_000_000.0
OPS = {"mail": "ops@example.org"}
CHAT = {"url": {"secret": "chat", "key": "hook"}}


class Watch:
    """An alert, the problems that it sees, and its messages."""

    def __init__(self, *to: dict[str, Any], **spec: Any) -> None:
        self.now = START
        self.problems: list[Problem] = []
        self.records: dict[str, EffectRecord] = {}
        document = {"to": list(to or (OPS,)), **spec}
        self.alert = Alert(
            ref=Ref("alert", "ops", "default"),
            uid="a-1",
            generation=1,
            resource_version=1,
            spec=parse(AlertSpec, document),
            status=AlertStatus(),
            document=document,
            created_at=START,
        )

    def problem(self, name: str, condition: str = "Available", *, reason: str = "NoCopyRunning") -> Problem:
        found = Problem(Ref("bundle", name, "default"), f"u-{name}", condition, reason, "no copy runs", self.now, {})
        self.problems.append(found)
        return found

    def over(self, name: str) -> None:
        self.problems = [one for one in self.problems if one.ref.name != name]

    def after(self, seconds: float) -> Watch:
        self.now += seconds
        return self

    def run(self, *, delivered: bool = True) -> list[Effect]:
        """The messages of one pass."""
        view = AlertView(self.problems, self.records)
        decision: Decision = AlertController().decide(self.alert, view, Facts(now=self.now, seed=1))
        assert isinstance(decision.status, AlertStatus)
        self.alert = replace(self.alert, status=decision.status)
        for effect in decision.effects:
            self.records[effect.key] = self.record(effect, "applied" if delivered else "pending")
        for key in decision.cancel:
            self.records[key] = replace(self.records[key], cancelled=True)
        return list(decision.effects)

    def record(self, effect: Effect, state: str, error: str | None = None) -> EffectRecord:
        return EffectRecord(
            uid="a-1", key=effect.key, owner=self.alert.ref, kind=effect.kind, provider=effect.provider,
            target=effect.target, generation=1, fingerprint=effect.fingerprint, request=effect.request, state=state,
            attempts=1, external_ref=None, code=None, error=error, created_at=self.now, started_at=self.now,
            completed_at=None, available_at=self.now, cancelled=False,
        )  # fmt: skip

    def text(self) -> str:
        return "\n".join(effect.request["text"] for effect in self.run())

    @property
    def ready(self) -> tuple[str, str, str]:
        one = self.alert.status.conditions[0]
        return one.status, one.reason, one.message


@pytest.fixture
def watch() -> Watch:
    """An alert whose destination has had its test."""
    made = Watch()
    made.run()
    return made.after(100)


def test_a_new_or_changed_alert_sends_a_test():
    made = Watch(OPS, CHAT)
    sent = made.run()
    assert [(one.target, one.request["subject"]) for one in sent] == [
        ("ops@example.org", "rmctl: test of alert ops"),
        ("secret chat/hook", "rmctl: test of alert ops"),
    ]
    assert made.after(1).run() == []
    made.alert = replace(made.alert, generation=2)
    assert len(made.run()) == 2
    assert made.ready == (
        "True",
        "Watching",
        "0 open problems; last message at 1970-01-12T13:46:41Z, to ops@example.org, secret chat/hook",
    )


def test_a_problem_is_reported_once_it_has_lasted_and_once_when_it_is_over(watch):
    watch.problem("site")
    assert watch.after(29).run() == []
    (sent,) = watch.after(1).run()
    assert sent.request["subject"] == "rmctl: bundle/site NoCopyRunning"
    assert sent.request["text"] == "- bundle/site since 1970-01-12T13:48:20Z: no copy runs\n  rmctl why bundle/site"
    assert watch.after(3600).run() == []
    watch.over("site")
    (sent,) = watch.run()
    assert sent.request["text"] == "Over:\n- bundle/site Available, after 1h"
    assert watch.after(3600).run() == []


def test_a_lost_node_is_reported_with_the_bundles_that_it_takes_along():
    watch = Watch(scope="all")
    watch.run()
    watch.after(100).problem("site")
    lost = Problem(Ref("node", "m1"), "u-m1", "Ready", "Lost", "is lost", watch.now, {})
    watch.problems.append(lost)
    watch.problems.append(lost._replace(uid="u-m2", ref=Ref("node", "m2"), reason="Silent"))
    assert watch.after(29).run() == []
    (sent,) = watch.after(1).run()
    assert sent.request["subject"] == "rmctl: 2 problems"
    assert "rmctl why node/m1" in sent.request["text"]


def test_a_short_problem_is_never_reported(watch):
    watch.problem("site")
    watch.after(20).run()
    watch.over("site")
    assert watch.after(100).run() == []


def test_two_hundred_problems_at_once_are_one_message(watch):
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


def test_a_destination_gets_one_message_a_minute_at_most(watch):
    watch.problem("one")
    assert len(watch.after(30).run()) == 1
    watch.problem("two")
    assert watch.after(59).run() == []
    (sent,) = watch.after(1).run()
    assert sent.request["subject"] == "rmctl: bundle/two NoCopyRunning"


def test_a_problem_that_lasts_is_repeated(watch):
    watch.problem("site")
    watch.after(30).run()
    assert watch.after(23 * 3600).run() == []
    assert watch.after(3600).text().startswith("Still there:\n- bundle/site since ")
    watch.alert = replace(watch.alert, spec=parse(AlertSpec, {"to": [OPS], "repeatHours": 0}))
    assert watch.after(1000 * 3600).run() == []


def test_a_problem_that_comes_and_goes_is_reported_once(watch):
    watch.problem("site")
    watch.after(30).run()
    watch.after(100)
    watch.problems = [watch.problems[0]._replace(since=watch.now)]
    watch.problem("other")
    watch.after(30).run()
    assert watch.after(100).run() == []


def test_a_slow_destination_delays_no_other_one_and_misses_nothing():
    watch = Watch(OPS, CHAT)
    first = watch.run()[0]
    watch.records[first.key] = watch.record(first, "pending", "Connection refused")
    watch.problem("site")
    assert [one.target for one in watch.after(100).run()] == ["secret chat/hook"]
    assert watch.ready == ("False", "Undeliverable", "cannot reach ops@example.org: Connection refused")
    watch.records[first.key] = watch.record(first, "rejected", "Connection refused; gave up after an hour")
    (sent,) = watch.after(100).run()
    assert (sent.target, sent.request["subject"]) == ("ops@example.org", "rmctl: bundle/site NoCopyRunning")


def test_an_end_is_told_again_if_its_message_was_given_up(watch):
    watch.problem("site")
    watch.after(30).run()
    watch.over("site")
    for _ in range(2):
        (lost,) = watch.after(3600).run(delivered=False)
        assert watch.run() == []
        watch.records[lost.key] = watch.record(lost, "rejected", "gave up after an hour")
    assert watch.after(3600).text().startswith("Over:\n- bundle/site Available")
    assert watch.after(3600).run() == []


def test_a_destination_that_was_removed_gets_no_message_any_more():
    watch = Watch(OPS, CHAT)
    watch.run(delivered=False)
    watch.alert = replace(watch.alert, spec=parse(AlertSpec, {"to": [CHAT]}), generation=2)
    watch.run()
    assert [one.target for one in watch.records.values() if one.cancelled] == ["ops@example.org"]


def test_a_destination_that_is_named_twice_gets_one_message():
    assert len(Watch(OPS, OPS).run()) == 1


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
    watch = Watch(after={"RestartCeiling": 0})
    watch.run()
    watch.problem("a", "Stalled", reason="RestartCeiling")
    watch.problem("b", "Stalled", reason="InvalidSpec")
    assert [one.request["subject"] for one in watch.after(1000).run()] == ["rmctl: bundle/a RestartCeiling"]


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"to": []}, "to: "),
        ({"to": [{"mail": "ops"}]}, '"ops" is not a mail address'),
        ({"to": [{"mail": "a@b\nBcc: c@d"}]}, "is not a mail address"),
        ({"to": [{}]}, "expected either mail or url"),
        ({"to": [OPS], "selector": "team in"}, "selector: "),
        ({"to": [OPS], "after": {"Ready": -1}}, "after.Ready: "),
    ],
)
def test_an_alert_that_reaches_nobody_is_refused(spec, message):
    with pytest.raises(Invalid, match=message.replace(".", r"\.")):
        parse(AlertSpec, spec)
