"""Reading a job status from an earlier release derives its typed fields from the stored messages."""

from __future__ import annotations

import json

import pytest

from rmctl.resources.kinds.job import JobStatus, Verdict


def stored(**fields: object) -> JobStatus:
    return JobStatus.model_validate_json(json.dumps(fields))


@pytest.mark.parametrize("reason", ["Dropped", "RestartCeiling", "InvalidSpec"])
def test_terminal_becomes_a_verdict(reason: str) -> None:
    assert stored(terminal=f"{reason}: command: too long").verdict == Verdict(
        reason=reason, message="command: too long"
    )


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("recovering from this node", "failed"),
        ("refused the start: mytool: not found", "refused"),
        ("the job moves away from it", "evicted"),
    ],
)
def test_an_exclusion_gets_its_cause(text: str, cause: str) -> None:
    assert stored(excludedNode="node-a", excludedReason=text).excluded_cause == cause


def test_a_run_stopped_by_the_next_run_counts_as_replaced() -> None:
    details = ("by the next run", "by a person")
    runs = [{"time": "2026-01-01T00:00:00Z", "outcome": "stopped", "detail": detail} for detail in details]
    assert [run.replaced for run in stored(schedule={"runs": runs}).schedule.runs] == [True, False]


def test_typed_fields_take_precedence_over_messages() -> None:
    verdict = {"reason": "InvalidSpec", "message": "too long"}
    status = stored(excludedCause="refused", excludedReason="said no", verdict=verdict, terminal="it is too long")
    assert (status.excluded_cause, status.verdict) == ("refused", Verdict(**verdict))
