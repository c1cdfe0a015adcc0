"""An undo keeps the current `endDateTime`, the bundle's and a job's own, unless all it can do is postpone it."""

from __future__ import annotations

import pytest

from rmctl.api.http.problems import Problem
from rmctl.resources.instants import rfc3339
from tests.fixtures.controller_fleets import api_user, four_cpu_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry

pytestmark = pytest.mark.slow
BUNDLE, WEB, SECOND = "bundle/live", "job/live/primary/web", "job/live/primary/web-2"
either_end = pytest.mark.parametrize("own", [False, True], ids=["the bundle's end", "the job's end"])


def at(fleet, seconds):
    return rfc3339(int(fleet.clock.time) + seconds)


def live(version, end, *, own=False, others=(), **fields):
    ends = {} if end is None else {"endDateTime": end}
    entry = a_job_entry(count=2, env={"V": version}, **(ends if own else {}))
    return a_bundle(entry, *others, **({} if own else ends), **fields)


def fail(user, spec, undo_within=None):
    """Apply a version whose first job crashes."""
    user.fleet.becomes_ready = False
    user.apply(BUNDLE, spec, undo_within)
    user.fleet.exit(WEB, 1)
    user.fleet.becomes_ready = True


def running_versions(fleet):
    return [job.spec.env["V"] for job in fleet.list("job") if job.status.phase == "running"]


@either_end
@pytest.mark.parametrize("undo_within", [None, 600], ids=["onFailure", "--undo-on-failure"])
def test_an_automatic_undo_keeps_an_extension(fleet, user, own, undo_within):
    policy = {"update": {"onFailure": "halt" if undo_within else "undo"}}
    user.apply(BUNDLE, live("1", at(fleet, 10), own=own, **policy))
    later = at(fleet, 900)
    fail(user, live("2", later, own=own, **policy), undo_within)
    user.settle_guards()
    fleet.advance(15, step=5)
    assert (fleet.get(BUNDLE).document, running_versions(fleet)) == (live("1", later, own=own, **policy), ["1", "1"])


@either_end
@pytest.mark.parametrize("to", [None, 1])
def test_the_suggested_undo_is_accepted_after_the_old_end(fleet, user, own, to):
    user.apply(BUNDLE, live("1", at(fleet, 5), own=own))
    later, healthy = at(fleet, 900), fleet.get(SECOND).status.instance_id
    fail(user, live("2", later, own=own))
    fleet.clock.time += 5
    assert "`rmctl undo bundle/live`" in fleet.condition(BUNDLE, "Stalled")[1]
    assert user.undo(BUNDLE, to)["keptFields"] == ["jobs[web].endDateTime" if own else "endDateTime"]
    assert (fleet.get(BUNDLE).document, running_versions(fleet)) == (live("1", later, own=own), ["1", "1"])
    assert fleet.get(SECOND).status.instance_id == healthy


@pytest.mark.parametrize(("before", "after"), [(60, None), (None, 60)], ids=["removed", "added"])
def test_an_undo_of_a_completed_rollout_keeps_the_end(fleet, user, before, after):
    before, after = (seconds and at(fleet, seconds) for seconds in (before, after))
    user.apply(BUNDLE, live("1", before))
    user.apply(BUNDLE, live("2", after))
    user.undo(BUNDLE)
    assert fleet.get(BUNDLE).document == live("1", after)


def test_an_undo_skips_a_generation_that_differs_only_in_its_end(fleet, user):
    first, second, third = (at(fleet, seconds) for seconds in (60, 120, 180))
    user.apply(BUNDLE, live("1", first))
    user.apply(BUNDLE, live("1", second))
    with pytest.raises(Problem, match="differs from generation 1 only in endDateTime, and an undo never brings"):
        user.undo(BUNDLE)
    user.apply(BUNDLE, live("2", second))
    user.apply(BUNDLE, live("2", third))
    assert (user.undo(BUNDLE)["repeats"], fleet.get(BUNDLE).document) == (2, live("1", third))


def test_an_entry_that_an_undo_brings_back_may_have_ended(fleet, user):
    first = live("1", None, others=[a_job_entry("intro", endDateTime=at(fleet, 5))])
    user.apply(BUNDLE, first)
    fail(user, live("2", None))
    fleet.advance(5)
    user.undo(BUNDLE)
    assert (fleet.get(BUNDLE).document, fleet.get("job/live/primary/intro").status.ended) == (first, True)


def test_an_end_before_the_restored_start_is_reverted_too(fleet, user):
    first = live("1", at(fleet, 900), startDateTime=at(fleet, 600))
    user.apply(BUNDLE, first)
    user.apply(BUNDLE, live("1", at(fleet, 300)))
    user.undo(BUNDLE, to=1)
    assert fleet.get(BUNDLE).document == first


@either_end
@pytest.mark.parametrize("seconds", [900, None], ids=["later", "unset"])
def test_an_undo_with_nothing_else_to_revert_postpones_the_end(fleet, user, own, seconds):
    first = live("1", seconds and at(fleet, seconds), own=own)
    user.apply(BUNDLE, first)
    instance = fleet.get(WEB).status.instance_id
    user.apply(BUNDLE, live("1", at(fleet, 10), own=own))
    assert "keptFields" not in user.undo(BUNDLE)
    with pytest.raises(Problem, match="never brings an end forward"):
        user.undo(BUNDLE)
    fleet.advance(15, step=5)
    assert (fleet.get(BUNDLE).document, running_versions(fleet)) == (first, ["1", "1"])
    assert fleet.get(WEB).status.instance_id == instance


def test_an_undone_version_does_not_keep_an_end_from_being_restored(fleet, user):
    user.apply(BUNDLE, live("1", None))
    user.apply(BUNDLE, live("2", None))
    user.undo(BUNDLE)
    user.apply(BUNDLE, live("1", at(fleet, 5)))
    fleet.advance(10, step=5)
    user.undo(BUNDLE)
    assert (fleet.get(BUNDLE).document, running_versions(fleet)) == (live("1", None), ["1", "1"])


@pytest.mark.parametrize(
    ("before", "after"),
    [((60, None), (None, None)), ((60, None), (60, 900)), ((900, 60), (60, 900))],
    ids=["the end was removed", "a job outlasts its bundle", "only one of two ends was later"],
)
def test_an_undo_brings_no_end_forward(fleet, user, before, after):
    for bundle_end, job_end in (before, after):
        intro = a_job_entry("intro", **({"endDateTime": at(fleet, job_end)} if job_end else {}))
        user.apply(BUNDLE, live("1", bundle_end and at(fleet, bundle_end), others=[intro]))
    with pytest.raises(Problem, match="never brings an end forward"):
        user.undo(BUNDLE)
