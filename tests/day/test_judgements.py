"""Each judgement of a day accepts a good ledger, and catches one that violates it."""

from __future__ import annotations

import pytest

from tests.day import footprint, judgements
from tests.day.judgements import Process
from tests.day.ledger import Entry, Ledger

JOB = "db/primary/main"


def ledger(story: str, subjects: dict[str, str] | None = None, tasks: dict[str, str] | None = None) -> list[Entry]:
    """Each step is `WHO EVENT [VALUE] [@TIME]`. A number is an instance, and anything else the operator's subject."""
    entries, at = [], 0.0
    for step in story.split(", "):
        step, _, time = step.partition(" @")  # noqa: PLW2901
        who, event, *value = step.split()
        at = float(time or at)
        if who.isdigit():
            subject, task = (subjects or {}).get(who, JOB), (tasks or {}).get(who, "")
            entries.append(Entry(at, event, subject, who, "a", task, *map(int, value)))
        else:
            entries.append(Entry(at, event, who, "", "", "", *map(int, value)))
    return entries


@pytest.mark.parametrize(
    ("story", "violations"),
    [
        ("1 start, 1 term, 1 exit, 2 start, 2 alive", 0),
        ("1 start, 1 alive, 2 start, 2 alive", 0),
        ("1 start, 1 term, 2 start, 1 exit", 1),
        ("1 start, 2 start, 1 alive, 2 alive, 1 alive", 1),
        ("1 start, 2 start, 2 exit, 1 alive", 1),
    ],
)
def test_a_singleton_must_not_outlive_the_start_of_its_successor(story, violations):
    assert len(list(judgements.ran_twice(ledger(story), ["db"]))) == violations


def test_different_tasks_and_ordinary_services_may_overlap():
    story = "1 start, 2 start, 1 alive"
    assert list(judgements.ran_twice(ledger(story), ["other"])) == []
    assert list(judgements.ran_twice(ledger(story, tasks={"1": "0", "2": "1"}), ["db"])) == []
    assert len(list(judgements.ran_twice(ledger(story, tasks={"1": "7", "2": "7"}), ["db"]))) == 1


@pytest.mark.parametrize(
    ("story", "violations"),
    [
        ("1 ready, - calm, db protect, 1 term", 1),
        (f"1 ready, - calm, {JOB} protect, 1 term", 1),
        ("1 ready, - calm, db protect, a fault, a repair, 1 term", 1),
        ("1 ready, - calm, db/primary/other protect, 1 term", 0),
        ("1 ready, - calm, db protect, - heal, 1 term", 0),
        ("1 ready, - calm, db protect, - heal, - calm, 1 term", 0),
        ("1 ready, - storm, db protect, 1 term", 0),
        ("1 start, - calm, db protect, 1 term", 0),
    ],
)
def test_a_protected_job_must_not_be_stopped_in_a_calm_round(story, violations):
    assert len(list(judgements.stopped_while_protected(ledger(story)))) == violations


@pytest.mark.parametrize(
    ("story", "violations"),
    [
        ("1 ready, 2 ready, - calm, 1 term, 1 exit, 3 ready, 2 term, 3 alive", 0),
        ("1 ready, 2 ready, - calm, 1 term, 2 term, 1 exit, 2 exit", 1),
        ("1 ready, - calm, 2 start, 1 term, 2 ready", 1),
        ("1 ready, 2 ready, - calm, 1 term, 1 exit", 1),  # 2 was killed
        ("1 ready, 9 ready, - calm, 1 term, 9 alive", 1),
        ("1 ready, - storm, 1 term", 0),
        ("- calm, 1 start, 1 exit", 0),
    ],
)
def test_a_replicated_service_must_keep_a_ready_job_in_a_calm_round(story, violations):
    entries = ledger(story, subjects={"2": f"{JOB}-2", "9": "web/primary/main"})
    assert len(list(judgements.lost_last_ready_job(entries, ["db", "web"]))) == violations


@pytest.mark.parametrize(
    ("story", "violations"),
    [
        ("1 found 0, 1 wrote 1, 1 wrote 2, 2 found 2", 0),
        ("1 wrote 2, 2 found 3", 0),  # killed between a write and its acknowledgement
        ("1 wrote 2, 2 found 1", 1),
        ("1 wrote 2, 2 found 0, 2 wrote 1, 3 found 1", 1),
        ("1 wrote 2, 9 found 0", 0),
        (f"1 wrote 1 @10, 1 wrote 2 @11, 1 wrote 3 @12, {JOB} snapshot 1 @11.5", 0),
        (f"1 wrote 1 @10, 1 wrote 2 @11, 1 wrote 3 @12, {JOB} snapshot 1 @12", 1),
    ],
)
def test_acknowledged_writes_must_survive_moves_and_backups(story, violations):
    assert len(list(judgements.lost_writes(ledger(story, subjects={"9": f"{JOB}-2"})))) == violations


@pytest.mark.parametrize(
    ("story", "violations"),
    [
        ("db end 100, 1 exit @105", 0),
        ("db end 100, 1 alive @131, 1 alive @132", 1),
        ("db end 100, 1 exit @101, 2 start @500", 1),
        ("db end 100, db end 200, 1 alive @190", 0),
        ("other end 100, 1 alive @190", 0),
        ("db end 100, a fault @90, 1 alive @150, a repair @160, 1 exit @170", 0),
        ("db end 100, a fault @90, a repair @160, 1 alive @191", 1),
    ],
)
def test_nothing_may_run_past_its_end(story, violations):
    assert len(list(judgements.ran_past_end(ledger(story)))) == violations


@pytest.mark.parametrize("field", Process._fields)
def test_the_status_must_match_the_processes(field):
    process = Process(JOB, "a", "1", "v1")
    other = process._replace(**{field: "other"})
    assert list(judgements.status_differences({process}, {process})) == []
    assert list(judgements.status_differences({process}, {other})) == [
        f"the status has a process that is not running: {process}",
        f"a process is missing from the status: {other}",
    ]


@pytest.mark.parametrize("line", ["Traceback (most recent call last):", "error: internal error in rmctl's shim"])
def test_no_log_may_have_a_traceback(line):
    log = f'{{"level": "warning", "message": "node a is silent"}}\n{line}\n'
    assert list(judgements.logged_failures("agent.log", log)) == [f"agent.log:2 reports a failure: {line}"]


def test_the_ledger_leaves_out_a_line_that_is_still_being_written(tmp_path):
    file = Ledger(tmp_path / "ledger")
    file.record("end", "show", 100, at=5)
    file.path.write_text(file.path.read_text() + '{"at": 6, "ev')
    assert file.read() == [Entry(5, "end", "show", value=100)]


@pytest.mark.parametrize(
    ("mib", "descriptors", "violations"),
    [
        (lambda minute: 150 + min(minute, 20), lambda minute: 70 + minute % 5, 0),
        (lambda minute: 150 + minute / 5, lambda _: 70, 1),
        (lambda _: 150, lambda minute: 70 + minute // 10, 1),
        (lambda minute: 300 if minute == 5 else 150, lambda _: 70, 1),
    ],
)
def test_a_server_must_level_off_after_its_warm_up(mib, descriptors, violations):
    samples = [footprint.Sample(minute, mib(minute), descriptors(minute), 80) for minute in range(91)]
    assert len(list(footprint.violations(samples))) == violations
