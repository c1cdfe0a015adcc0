"""The advice in a halt for causes that involve secrets, and the fields that an undo reverts."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.workloads.rollout.spec_fields import reverted
from rmctl.resources.kinds.job import LastExit
from tests.support.builders import a_job_entry
from tests.support.controllers_bundle import BundleStage

PROMOTE = "or continue anyway with `rmctl promote bundle/ch`"


def web(revision: str) -> dict[str, Any]:
    return a_job_entry(count=2, secretEnv={"TOKEN": {"secret": "s", "key": "k", "revision": revision}})


def advice_after(*entries: dict[str, Any], **fields: Any) -> str:
    stage = BundleStage.of(web("1"))
    stage.run()
    stage.all().run()
    stage.change(*entries, **fields).run()
    last = LastExit(at=stage.now, code=1, ran_seconds=1, cause="exited")
    stage.mark_observed().job(
        "ch.primary.web", "backoff", (False, "Recovering"), consecutive_failures=1, last_exit=last
    )
    stage.run()
    return stage.condition_tuple("Stalled")[2].partition("unchanged. ")[2]


def test_a_restart_without_an_image_can_only_be_cancelled() -> None:
    cancel = "cancel the rest of the restart with `rmctl undo bundle/ch`"
    secret = "Jobs start with the current value of secret s, which an undo does not revert"
    assert advice_after(restartedAt="2026-01-01T00:00:00Z") == f"{secret}. Apply a fix, {cancel}, {PROMOTE}"


def test_an_undo_is_suggested_for_a_changed_value() -> None:
    assert advice_after(web("2")) == f"Apply a fix, roll back with `rmctl undo bundle/ch`, {PROMOTE}"


def test_reverting_volumes_restores_removed_names_and_deletes_none() -> None:
    assert reverted({"volumes": ["new"]}, {"volumes": ["old"]}, ["volumes"]) == {"volumes": ["old", "new"]}


def fields_to_revert(good: Any, first: Any, second: Any, failing: str) -> tuple[str, ...]:
    """Each version is the entries and the bundle's other fields. The second interrupts the rollout of the first."""
    stage = BundleStage.of(*good[0], **good[1])
    stage.run()
    stage.all().run()
    for entries, fields in (first, second):
        stage.change(*entries, **fields).run()
    last = LastExit(at=stage.now, code=1, ran_seconds=1, cause="exited")
    stage.mark_observed().job(
        f"ch.primary.{failing}", "backoff", (False, "Recovering"), consecutive_failures=1, last_exit=last
    )
    stage.run()
    assert stage.bundle.status.rollout.halt.job == f"ch.primary.{failing}"
    return stage.bundle.status.rollout.cause.changes[0].fields


def test_an_undo_that_restores_a_removed_entry_also_restores_the_volume_that_it_used() -> None:
    good = [a_job_entry("db", image="db:1", container={"volumes": {"/data": "data"}})], {"volumes": ["data"]}
    unmounted = [a_job_entry("db", image="db:1")], {"volumes": []}
    renamed = [a_job_entry("pg", image="db:1")], {"volumes": []}
    assert fields_to_revert(good, unmounted, renamed, "pg") == ("jobs[db]", "jobs[pg]", "volumes")


@pytest.mark.parametrize(("first", "reverted_entries"), [("221", "abc"), ("211", "bc")], ids=["overlap", "separate"])
def test_an_undo_reverts_an_earlier_change_entirely_or_not_at_all(first: str, reverted_entries: str) -> None:
    def version(numbers: str) -> Any:
        return [a_job_entry(name, env={"V": number}) for name, number in zip("abc", numbers, strict=True)], {}

    fields = fields_to_revert(version("111"), version(first), version("233"), "c")
    assert fields == tuple(f"jobs[{name}].env" for name in reverted_entries)
