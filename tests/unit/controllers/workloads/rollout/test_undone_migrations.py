"""An undo neither runs an old migration nor releases the updates that were waiting for the undone version."""

from __future__ import annotations

import pytest

from rmctl.api.http.problems import Problem
from tests.fixtures.controller_fleets import api_user, four_cpu_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry

SHOP, DB, APP, TEMPLATE = "bundle/shop", "bundle/db", "bundle/app", "template/app"
STEP = {"onRuntimeFailure": "drop", "essential": False, "requiredCapacity": 0.25}


def migrate(version, **fields):
    return a_job_entry("migrate", env={"V": str(version)}, requirements=STEP, **fields)


def web(version, after="migrate", **fields):
    requirements = {"requiredCapacity": 0.25}
    return a_job_entry(env={"V": str(version)}, after={after: "completed"}, requirements=requirements, **fields)


def started(fleet, name):
    starts = (start.spec for agent in fleet.agents.values() for start in agent.starts)
    return [int(spec.env["V"]) for spec in starts if spec.job_name == name]


def finish(fleet, bundle, code=0):
    fleet.advance(2)
    fleet.exit(f"job/{bundle}/primary/migrate", code)
    fleet.advance(20)


def release(fleet, user, version, code=0, **step):
    user.apply(SHOP, a_bundle(migrate(version, **step), web(version)))
    finish(fleet, "shop", code)


def test_a_completed_migration_is_not_undone_and_a_second_undo_goes_further_back(fleet, user):
    for version in (1, 2, 3):
        release(fleet, user, version)
    assert user.undo(SHOP)["keptFields"] == ["jobs[migrate].env"]
    fleet.advance(20)
    assert user.undo(SHOP)["repeats"] == 1
    fleet.advance(20)
    user.scale(SHOP, "web", 2)
    fleet.advance(20)
    assert (started(fleet, "migrate"), started(fleet, "web")) == ([1, 2, 3], [1, 2, 3, 2, 1])
    assert fleet.condition(SHOP)[0] == "AllRunning"


def test_a_running_migration_is_not_interrupted(fleet, user):
    release(fleet, user, 1)
    user.apply(SHOP, a_bundle(migrate(2), web(2)))
    fleet.advance(2)
    user.undo(SHOP)
    finish(fleet, "shop")
    assert (started(fleet, "migrate"), started(fleet, "web")) == ([1, 2], [1])


@pytest.mark.parametrize(("to", "versions"), [(None, [1, 2]), (1, [1, 2, 1])])
def test_a_failed_migration_returns_to_the_last_one_that_completed(fleet, user, to, versions):
    for version, code in ((1, 0), (2, 0), (3, 1)):
        release(fleet, user, version, code)
    user.undo(SHOP, to)
    finish(fleet, "shop")
    assert (started(fleet, "migrate"), started(fleet, "web")) == ([1, 2, 3, 2], versions)
    assert fleet.condition(SHOP)[0] == "AllRunning"


@pytest.mark.parametrize("bundle", ["shop", "db"])
@pytest.mark.parametrize(("code", "reasons"), [(0, ("AllRunning", "Completed")), (1, ("RolloutFailed",))])
def test_an_undo_is_unfinished_until_the_migration_that_it_repeats_has_ended(fleet, user, bundle, code, reasons):
    deploy = release if bundle == "shop" else release_both
    deploy(fleet, user, 1)
    deploy(fleet, user, 2, code=1)
    user.undo(f"bundle/{bundle}")
    fleet.advance(20)
    reason, message = fleet.condition(f"bundle/{bundle}")
    assert reason == "RollingOut"
    assert f"waiting for {bundle}/primary/migrate to complete" in message
    finish(fleet, bundle, code)
    assert fleet.condition(f"bundle/{bundle}")[0] in reasons


def test_applying_the_old_file_runs_the_old_step(fleet, user):
    release(fleet, user, 1)
    release(fleet, user, 2, stopGraceSeconds=5)
    user.undo(SHOP)
    fleet.advance(20)
    release(fleet, user, 1)
    assert (started(fleet, "migrate"), fleet.get(SHOP).document["jobs"][0]) == ([1, 2, 1], migrate(1))


def release_both(fleet, user, version, code=0):
    user.apply(DB, a_bundle(migrate(version)))
    user.apply(APP, a_bundle(web(version, "db/migrate")))
    finish(fleet, "db", code)


def test_a_step_that_only_another_bundle_awaits_is_kept_too(fleet, user):
    for version in (1, 2):
        release_both(fleet, user, version)
    with pytest.raises(Problem, match="would change nothing: the undo keeps migrate, which has run"):
        user.undo(DB)


def with_template(**step):
    jobs = (migrate(0, template="app"), web(0, template="app"))
    step_entry, web_entry = ({key: value for key, value in job.items() if key != "env"} for job in jobs)
    return a_bundle(step_entry | step, web_entry)


def release_template(fleet, user, version, code=0, undo_within=None):
    user.apply(TEMPLATE, {"env": {"V": str(version)}}, undo_within)
    if version == 1:
        user.apply(SHOP, with_template())
    finish(fleet, "shop", code)


def test_the_undo_of_a_template_is_refused_until_its_completed_migration_has_its_own_values(fleet, user):
    for version in (1, 2):
        release_template(fleet, user, version)
    with pytest.raises(Problem, match="would run an older version of shop/migrate") as refusal:
        user.undo(TEMPLATE)
    assert refusal.value.code == 409
    user.apply(SHOP, with_template(env={"V": "2"}))
    user.undo(TEMPLATE)
    fleet.advance(20)
    assert (started(fleet, "migrate"), started(fleet, "web")) == ([1, 2], [1, 2, 1])


def test_a_templates_failed_migration_returns_only_to_the_last_one_that_completed(fleet, user):
    for version, code in ((1, 0), (2, 0), (3, 1)):
        release_template(fleet, user, version, code)
    with pytest.raises(Problem, match="older version of shop/migrate"):
        user.undo(TEMPLATE, 1)
    user.undo(SHOP)
    finish(fleet, "shop")
    assert (started(fleet, "migrate"), started(fleet, "web")) == ([1, 2, 3, 2], [1, 2])


def test_neither_an_automatic_undo_nor_a_fallback_runs_a_templates_old_migration(fleet, user):
    release_template(fleet, user, 1)
    release_template(fleet, user, 2, undo_within=600)
    for _ in range(2):
        fleet.exit("job/shop/primary/web", 1)
        fleet.advance(10)
    for undo in (user.settle_guards, lambda: user.undo(SHOP)):
        with pytest.raises(Problem, match="older version of shop/migrate"):
            undo()
    assert (started(fleet, "migrate"), started(fleet, "web")[-1]) == ([1, 2], 1)


@pytest.mark.parametrize("crashes", [False, True])
def test_an_undo_does_not_release_another_bundles_update_until_a_fix_does(fleet, user, crashes):
    release_both(fleet, user, 1)
    release_both(fleet, user, 2, code=1)
    user.undo(DB)
    finish(fleet, "db")
    if crashes:
        fleet.exit("job/app/primary/web", 1)
    user.apply(APP, a_bundle(web(2, "db/migrate"), priority=1))
    fleet.advance(30)
    assert set(started(fleet, "web")) == {1}
    assert "bundle/db was rolled back after this change" in fleet.condition(APP, "Stalled")[1]
    user.apply(DB, a_bundle(migrate(3)))
    finish(fleet, "db")
    assert (started(fleet, "web")[-1], fleet.condition(APP)[0]) == (2, "AllRunning")


def test_a_change_to_the_waiting_bundle_releases_it(fleet, user):
    release_both(fleet, user, 1)
    release_both(fleet, user, 2, code=1)
    user.undo(DB)
    finish(fleet, "db")
    user.apply(APP, a_bundle(web(2, "db/migrate"), a_job_entry("other", env={"V": "1"})))
    fleet.advance(30)
    assert started(fleet, "web") == [1, 2]


def test_an_undo_still_releases_a_first_start(fleet, user):
    user.apply(DB, a_bundle(migrate(1)))
    finish(fleet, "db")
    release_both(fleet, user, 2, code=1)
    user.undo(DB)
    finish(fleet, "db")
    assert started(fleet, "web") == [2]
