"""A trusted account's force-push, on a forge that then forgets the earlier pushes, as Gitea does."""

from __future__ import annotations

import tempfile

import pytest

from rmctl.controllers.providers.forge import Push
from tests.support.simulated_forge import a_simulated_forge


@pytest.fixture
def forge(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with a_simulated_forge() as forge:
        forge.open("bot")
        yield forge


def force_push(forge, account):
    replaced = forge.pulls[1].head
    forge.push_as(1, account)
    forge.pushed[1] = [Push(account, forge.pulls[1].head, replaced)]


def update(forge):
    forge.push_to_base()
    forge.run_ci()
    forge.poll()
    assert forge.pushed[1][-1].account == "merger"


def repair_with_an_agent(forge):
    forge.report(1, lint="passed", test="failed")
    forge.poll()
    forge.finish_repairs(1)
    forge.poll()
    assert forge.pushed[1][-1].account == "merger"


STEPS = {
    "poll": lambda forge: forge.poll(),
    "rebase": lambda forge: force_push(forge, "bot"),
    "update": update,
    "agent": repair_with_an_agent,
    "writer": lambda forge: forge.push_as(1, "author"),
    "writer-rebase": lambda forge: force_push(forge, "author"),
}


@pytest.mark.parametrize(
    ("history", "reason"),
    [
        ("poll rebase", "Merged"),
        ("poll rebase poll rebase", "Merged"),
        ("update rebase", "Merged"),
        ("poll rebase update rebase", "Merged"),
        ("rebase", "AwaitingApproval"),
        ("poll rebase rebase", "AwaitingApproval"),
        ("agent rebase", "AwaitingApproval"),
        ("poll writer rebase", "AwaitingApproval"),
        ("poll writer poll rebase poll rebase", "AwaitingApproval"),
        ("poll writer-rebase", "AwaitingApproval"),
        ("poll writer-rebase poll rebase", "AwaitingApproval"),
        ("poll rebase poll writer", "AwaitingApproval"),
    ],
)
def test_trust_survives_only_if_rmctl_knew_the_replaced_head_as_trusted(forge, history, reason):
    for step in history.split():
        STEPS[step](forge)
    forge.run_ci()
    assert forge.poll() == {1: reason}


def test_a_writers_push_voids_the_trust_even_if_it_is_undone(forge):
    forge.poll()
    trusted = forge.pulls[1].head
    forge.push_as(1, "author")
    forge.poll()
    forge.edit(1, head=trusted)
    force_push(forge, "bot")
    forge.run_ci()
    assert forge.poll() == {1: "AwaitingApproval"}
