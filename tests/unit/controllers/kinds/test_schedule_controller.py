"""The schedule controller: which resources it enqueues and when, and how it reports the next run."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from rmctl.controllers.kinds.schedule import ScheduleController
from rmctl.controllers.runtime.decision import Facts
from rmctl.resources.kinds.schedule import Schedule, ScheduleSpec, ScheduleStatus
from rmctl.resources.kinds.triggers import Wakes, fill_placeholders, ref_of
from rmctl.resources.names import Ref
from rmctl.resources.validation import Invalid, parse

NOON = datetime(2027, 6, 1, 12, tzinfo=UTC).timestamp()
JOB = Ref("job", "b.primary.j", "default")
SITE = Ref("pull-request", ref_of("pull-request", "acme/site#12", "default").name, "default")


def a_schedule(status: ScheduleStatus | None = None, generation: int = 1, cron: str = "0 * * * *") -> Schedule:
    spec = ScheduleSpec(
        cron=cron,
        wakes=(Wakes(kind="job", key="b/primary/j"), Wakes(kind="pull-request", key="acme/site#12")),
    )
    return Schedule(Ref("schedule", "s", "default"), "u", generation, 1, spec, status or ScheduleStatus())


class FakeReader:
    """A fake reader that finds only the given refs."""

    def __init__(self, *refs: Ref) -> None:
        self.refs = refs

    def find(self, ref: Ref) -> Any:
        return ref if ref in self.refs else None


def decided(schedule: Schedule, now: float, *existing: Ref) -> Any:
    controller = ScheduleController()
    return controller.decide(schedule, controller.observe(schedule, FakeReader(*existing)), Facts(now=now))  # type: ignore[arg-type]


@pytest.mark.req("T53")
def test_first_reconcile_only_computes_the_next_run() -> None:
    decision = decided(a_schedule(), NOON + 60, JOB, SITE)
    assert (decision.enqueue, decision.requeue_after, decision.status.next_run_at) == ((), 3540.0, NOON + 3600)
    assert decision.status.conditions[0].message == "will next reconcile 2 resources at 2027-06-01T13:00:00Z"


@pytest.mark.req("T53")
def test_due_schedule_enqueues_existing_targets_and_computes_the_next_run() -> None:
    planned = ScheduleStatus(observed_generation=1, next_run_at=NOON)
    decision = decided(a_schedule(planned), NOON, SITE)
    assert (decision.enqueue, decision.status.last_run_at, decision.status.next_run_at) == ((SITE,), NOON, NOON + 3600)
    assert decision.status.conditions[0].message.endswith("1 of 2 not found")


@pytest.mark.req("T53")
def test_missed_runs_are_caught_up_once() -> None:
    planned = ScheduleStatus(observed_generation=1, next_run_at=NOON - 5 * 3600)
    decision = decided(a_schedule(planned), NOON + 60, JOB, SITE)
    assert (decision.enqueue, decision.status.next_run_at) == ((JOB, SITE), NOON + 3600)


@pytest.mark.req("T53")
def test_early_reconcile_enqueues_nothing_and_a_cron_change_reschedules() -> None:
    planned = ScheduleStatus(observed_generation=1, next_run_at=NOON + 3600)
    assert decided(a_schedule(planned), NOON + 60, JOB).enqueue == ()
    moved = replace(a_schedule(planned, generation=2, cron="30 * * * *"))
    decision = decided(moved, NOON + 60, JOB)
    assert (decision.enqueue, decision.status.next_run_at) == ((), NOON + 1800)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"cron": "x", "wakes": [{"kind": "job", "key": "a"}]}, "spec.cron:"),
        ({"cron": "0 0 30 2 *", "wakes": [{"kind": "job", "key": "a"}]}, "spec.cron:"),
        ({"cron": "0 0 * * *", "wakes": []}, "spec.wakes: length must be at least 1"),
        ({"cron": "0 0 * * *", "timeZone": "X", "wakes": [{"kind": "job", "key": "a"}]}, "spec.timeZone:"),
        (
            {"cron": "0 0 * * *", "wakes": [{"kind": "Job", "key": "a"}]},
            "spec.wakes[0].kind: expected at most 63 lower-case letters",
        ),
    ],
)
def test_invalid_schedule_is_rejected(spec: dict[str, Any], message: str) -> None:
    with pytest.raises(Invalid) as refused:
        parse(ScheduleSpec, spec)
    assert message in str(refused.value)


@pytest.mark.parametrize(
    ("template", "document", "expected"),
    [
        ("site", {}, "site"),
        ("${repository.full_name}#${number}", {"repository": {"full_name": "a/b"}, "number": 12}, "a/b#12"),
        ("${a.b}", {"a": 3}, None),
        ("${a}", {"a": {"b": 1}}, None),
        ("${a}", {"a": True}, None),
        ("${a}", {}, None),
        ("#${run.pulls.0.number}", {"run": {"pulls": [{"number": 7}, {"number": 8}]}}, "#7"),
        ("#${pulls.1.number}", {"pulls": [{"number": 7}]}, None),
        ("#${pulls.x}", {"pulls": [7]}, None),
        ("${a}", {"a": "\ud800"}, None),
    ],
)
def test_key_template_accepts_only_strings_and_numbers(
    template: str, document: dict[str, Any], expected: str | None
) -> None:
    assert fill_placeholders(template, document) == expected
