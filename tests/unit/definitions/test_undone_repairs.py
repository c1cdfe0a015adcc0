"""A repair that a person has undone is not repeated."""

from __future__ import annotations

import pytest

from tests.fixtures.pull_requests import simulated_forge  # noqa: F401
from tests.support.simulated_forge import JOB, SPEC

UNDONE = "lint failed, and its repair was undone: push a fix"
REPAIRING = "lint failed; repair"


def repair_once(forge, author="author"):
    forge.report(forge.open(author), lint="failed")
    forge.poll()
    forge.finish_repairs(1)
    forge.poll()
    assert len(forge.pushed[1]) == 2


def fail_again(forge):
    forge.report(1, lint="failed", test="passed")
    forge.poll(600)
    return forge.trial.message(1)


@pytest.mark.parametrize(
    ("author", "undo"),
    [
        ("author", lambda forge: forge.revert(1, "author")),
        ("author", lambda forge: forge.drop_repairs(1, "author")),
        ("bot", lambda forge: forge.drop_repairs(1, "author", rebases=False)),
        ("bot", lambda forge: forge.revert(1, "bot")),
    ],
    ids=["revert", "rebase", "reset", "revert by a trusted account"],
)
def test_an_undone_repair_is_not_repeated_even_after_an_approval_and_another_push(simulated, author, undo):
    repair_once(simulated, author)
    undo(simulated)
    simulated.review(1)
    assert fail_again(simulated) == UNDONE
    simulated.push_as(1, "author", blob="edited")
    assert fail_again(simulated) == UNDONE
    assert (len(simulated.trial.runs(1)), simulated.merged) == (1, [])


def test_an_undo_is_noticed_before_its_checks_have_run(simulated):
    repair_once(simulated)
    simulated.revert(1, "author")
    simulated.poll()
    simulated.push_as(1, "author", blob="edited")
    assert fail_again(simulated) == UNDONE


def test_an_undo_is_noticed_if_the_server_crashed_before_it_recorded_the_push(simulated):
    simulated.report(simulated.open(), lint="failed")
    simulated.poll()
    simulated.finish_repairs(1)
    simulated.faults = ["response"]
    while len(simulated.pushed[1]) < 2:
        simulated.trial.run(passes=1)
    simulated.revert(1, "author")
    assert fail_again(simulated) == UNDONE


@pytest.mark.parametrize(
    "push", [lambda forge: forge.drop_repairs(1, "renovate[bot]"), lambda forge: forge.push_as(1, "author")]
)
def test_a_bots_rebase_or_a_push_that_keeps_the_repair_undoes_nothing(simulated, push):
    repair_once(simulated)
    push(simulated)
    simulated.poll()
    simulated.push_as(1, "author")
    assert fail_again(simulated).startswith(REPAIRING)


def test_a_rebase_counts_as_a_persons_until_the_forge_names_a_bot(simulated):
    repair_once(simulated, "bot")
    simulated.drop_repairs(1, "bot")
    push = simulated.pushed[1].pop()
    assert fail_again(simulated) == UNDONE
    simulated.pushed[1].append(push)
    assert fail_again(simulated).startswith(REPAIRING)


def test_an_undone_formatter_does_not_give_way_until_the_rules_change(simulated):
    formatter, agent = {**SPEC["repairs"][0], "formatter": True}, {"checks": ["lint"], "job": JOB}
    simulated.trial.apply("site", {**SPEC, "repairs": [formatter, agent]})
    repair_once(simulated)
    simulated.revert(1, "author")
    assert fail_again(simulated) == UNDONE
    simulated.trial.apply("site", {**SPEC, "repairs": [formatter]})
    assert fail_again(simulated).startswith(REPAIRING)


def test_another_rule_still_repairs_its_own_check(simulated):
    repair_once(simulated)
    simulated.revert(1, "author")
    simulated.report(1, lint="passed", test="failed")
    assert simulated.poll() == {1: "Repairing"}
