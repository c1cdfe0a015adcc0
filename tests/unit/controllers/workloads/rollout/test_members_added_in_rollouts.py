"""Jobs that are added during a halted or paused rollout get the last good version, and previews say so."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations.promotion import promote
from rmctl.api.http.write_rules.references import EXPERIMENTS
from rmctl.controllers.admission.node_service import NODE_SERVICES
from rmctl.resources.records.effect import INVALID_SPEC, Deferred, Rejected
from rmctl.store.db import meta
from tests.fixtures.controller_fleets import api_user, one_node_fleet  # noqa: F401
from tests.support import previews
from tests.support.builders import a_bundle, a_job_entry
from tests.support.canary_bundle import BUNDLE, SERVICE, SMALL, WEB, entry, fail, pause, site, started_with
from tests.support.disruptions import variants
from tests.support.elastic_fleet import ref_of

pytestmark = pytest.mark.slow


def halt(user):
    user.apply(BUNDLE, site(entry("good")))
    fail(user, BUNDLE, site(entry("new")))


@pytest.mark.parametrize(("stop", "state"), [(halt, "halted"), (pause, "paused")])
def test_added_members_get_the_last_good_version_until_the_rollout_continues(fleet, user, stop, state):
    stop(user)
    before = fleet.get(BUNDLE).status.rollout
    planned = fleet.plan(ca=site(entry("new", 5)))
    result = user.scale(BUNDLE, "web", 5)
    after = fleet.get(BUNDLE).status.rollout
    assert started_with(fleet) == ["new", "good", "good", "good", "good"]
    assert (after.halt, after.is_paused) == (before.halt, before.is_paused)
    assert [job.outcome for job in planned[1:]] == ["runs", "runs", "placed", "placed"]
    assert (result.interrupted.restarts, result.warnings) == (
        (),
        (
            f"ca/primary/web-2 and 1 more job will not be updated while the rollout is {state}",
            f"ca/primary/web-4 and 1 more job will get the last good version, because the rollout is {state}",
        ),
    )
    fleet.advance(6, step=3)
    user.promote(BUNDLE)
    assert (started_with(fleet), fleet.condition(BUNDLE)[0]) == (["new"] * 5, "AllRunning")


@pytest.mark.parametrize("is_ready", [False, True], ids=["starting", "on trial"])
def test_members_that_are_added_before_the_pause_are_no_further_canaries(fleet, user, is_ready):
    update = {"canary": 1, "minReadySeconds": 20}
    user.apply(BUNDLE, site(entry("good"), update=update))
    fleet.advance(21, step=7)
    fleet.becomes_ready = is_ready
    user.apply(BUNDLE, site(entry("new"), update=update))
    fleet.becomes_ready = True
    user.scale(BUNDLE, "web", 5)
    assert started_with(fleet) == ["new", "good", "good", "good", "good"]
    if is_ready:
        fleet.advance(21, step=7)
        assert (fleet.get(BUNDLE).status.rollout.is_paused, started_with(fleet).count("new")) == (True, 1)
        user.promote(BUNDLE)
        assert started_with(fleet) == ["new"] * 5


def test_a_canary_that_is_set_during_a_rollout_holds_it_and_lets_the_bundle_grow(fleet, user):
    user.apply(BUNDLE, site(entry("good"), update={}))
    user.apply(BUNDLE, site(entry("new"), update={"minReadySeconds": 20}))
    user.apply(BUNDLE, site(entry("new", 4), update={"minReadySeconds": 20, "canary": 1}))
    fleet.advance(21, step=7)
    assert (fleet.get(BUNDLE).status.rollout.is_paused, started_with(fleet)) == (True, ["new", "good", "good", "good"])


def test_an_undo_leaves_the_added_members_running(fleet, user):
    halt(user)
    user.scale(BUNDLE, "web", 4)
    added = fleet.get(f"{WEB}-4").status.instance_id
    assert "restarts" not in user.undo(BUNDLE)
    assert (started_with(fleet), fleet.get(f"{WEB}-4").status.instance_id) == (["good"] * 4, added)


def test_a_member_gets_its_own_port_although_no_job_has_the_good_version_any_more(fleet, user):
    ports = {"requirements": {"requiredHostPorts": ["8101+/tcp"]}, "command": ["serve", "${port}"]}
    user.apply(BUNDLE, site(entry("good", 1, **ports)))
    fail(user, BUNDLE, site(entry("new", 1, **ports)))
    user.scale(BUNDLE, "web", 2)
    assert (started_with(fleet), fleet.get(f"{WEB}-2").spec.command) == (["new", "good"], ("serve", "8102"))


@pytest.mark.parametrize("replaced", [False, pytest.param(True, marks=pytest.mark.night)], ids=["edited", "replaced"])
def test_the_last_good_version_includes_its_template(fleet, user, replaced):
    def using(template):
        return site({"jobName": "web", "count": 2, "template": template})

    for name, version in (("base", "good"), ("next", "new")):
        user.apply(f"template/{name}", {"command": ["serve"], "files": {"conf": version}})
    user.apply(BUNDLE, using("base"))
    if replaced:
        fail(user, BUNDLE, using("next"))
    else:
        fail(user, "template/base", fleet.get("template/next").document)
    user.scale(BUNDLE, "web", 3)
    assert started_with(fleet) == ["new", "good", "good"]


def test_a_member_gets_the_last_good_image_after_a_failed_restart(fleet, user):
    spec = site(entry("good", 2, image="app:latest"))
    user.apply(BUNDLE, spec)
    for job in fleet.list("job"):
        fleet.agents["a"].report(job.status.instance_id, image_digest="sha256:good")
    fleet.advance(1)
    fail(user, BUNDLE, spec | {"restartedAt": "1970-01-01T00:16:42Z"})
    user.scale(BUNDLE, "web", 3)
    assert fleet.get(f"{WEB}-3").spec.image_digest == "sha256:good"


def test_a_halt_for_a_rejected_spec_counts_although_scaling_retries_it(fleet, user):
    user.apply(BUNDLE, site(entry("good")))
    fleet.refusal = lambda _, start: Rejected("bad file", INVALID_SPEC) if start.files[0].text == "new" else None
    user.apply(BUNDLE, site(entry("new")))
    assert fleet.get(BUNDLE).status.rollout.halt.reason == "Stuck"
    assert user.scale(BUNDLE, "web", 4).interrupted.restarts == ()
    assert started_with(fleet) == ["new", "good", "good", "good"]


def test_an_added_backup_replica_gets_the_last_good_version(fleet, user):
    halt(user)
    result = user.apply(BUNDLE, site(entry("new"), resiliencePolicy={}))
    assert (started_with(fleet), result.interrupted.restarts) == (["good"] * 3 + ["new", "good", "good"], ())
    assert fleet.condition(BUNDLE)[0] == "RolloutFailed"


def test_a_fix_that_comes_with_a_higher_count_goes_to_the_added_members(fleet, user):
    halt(user)
    result = user.apply(BUNDLE, site(entry("fixed", 4), update={}))
    assert {"ca/primary/web-2", "ca/primary/web-3"} <= {job.job for job in result.interrupted.restarts}
    assert [start.files[0].text for start in fleet.agents["a"].starts if start.job.endswith("web-4")] == ["fixed"]


def test_a_finished_entry_and_a_new_entry_get_the_current_version(fleet, user):
    user.apply(BUNDLE, site(entry("good", 1, "api"), entry("good", 2)))
    user.apply(BUNDLE, site(entry("new", 1, "api"), entry("new", 2)))
    fleet.exit(WEB, 1)
    user.apply(BUNDLE, site(entry("new", 2, "api"), entry("new", 1, "db"), entry("new", 3)))
    assert started_with(fleet) == ["new", "new", "new", "new", "good", "good"]


def test_a_change_that_a_halt_holds_back_is_not_announced_as_a_restart(fleet, user):
    user.apply(BUNDLE, site(entry("good", 1, "api"), entry("good")))
    fail(user, BUNDLE, site(entry("good", 1, "api"), entry("new")))
    result = user.apply(BUNDLE, site(entry("next", 1, "api"), entry("new")))
    assert (started_with(fleet)[0], result.interrupted.restarts, result.warnings) == (
        "good",
        (),
        ("ca/primary/api and 2 more jobs will not be updated while the rollout is halted",),
    )


def test_scaling_down_says_that_a_halt_keeps_the_removed_job(fleet, user):
    halt(user)
    warnings = user.scale(BUNDLE, "web", 2).warnings
    assert (warnings[-1], fleet.get(f"{WEB}-3").status.phase) == (
        "ca/primary/web-3 will not be stopped while the rollout is halted",
        "running",
    )


def halt_and_recover(user):
    update = {"onFailure": "halt", "minReadySeconds": 0}
    user.apply(BUNDLE, site(entry("good"), update=update))
    fail(user, BUNDLE, site(entry("new"), update=update))
    user.fleet.advance(30, step=3)
    assert user.fleet.get(BUNDLE).status.rollout.halt.reason == "Failed"


@pytest.mark.parametrize("count", [1, 0])
@pytest.mark.parametrize("stop", [halt_and_recover, pause])
def test_scaling_down_and_up_again_promotes_nothing(fleet, user, stop, count):
    stop(user)
    before = fleet.get(BUNDLE).status.rollout
    for replicas in (count, 4):
        user.scale(BUNDLE, "web", replicas)
        fleet.advance(9, step=3)
        after = fleet.get(BUNDLE).status.rollout
        assert (after.halt, after.is_paused) == (before.halt, before.is_paused)
    assert started_with(fleet) == ["new", "good", "good", "good"]
    user.undo(BUNDLE)
    fleet.advance(9, step=3)
    assert (started_with(fleet), fleet.condition(BUNDLE)[0]) == (["good"] * 4, "AllRunning")


@pytest.mark.parametrize(("stop", "message"), [(halt_and_recover, "has halted"), (pause, "rmctl promote")])
def test_a_promotion_completes_a_rollout_that_has_been_scaled_down(fleet, user, stop, message):
    stop(user)
    user.scale(BUNDLE, "web", 1)
    assert message in fleet.condition(BUNDLE)[1]
    user.promote(BUNDLE)
    fleet.advance(9, step=3)
    assert (len(fleet.list("job")), fleet.condition(BUNDLE)[0]) == (1, "AllRunning")


def test_a_restart_does_not_promote_a_canary_that_is_the_only_job_left(fleet, user):
    pause(user)
    user.scale(BUNDLE, "web", 1)
    user.apply(BUNDLE, site(entry("new", 1), restartedAt="1970-01-01T00:16:42Z"))
    fleet.advance(9, step=3)
    assert fleet.get(BUNDLE).status.rollout.is_paused


@variants("strategy", "allAtOnce", "rolling")
def test_a_rejected_spec_that_is_being_retried_reaches_no_added_member(fleet, user, strategy):
    update = {"strategy": strategy} if strategy == "allAtOnce" else {"maxUnavailable": 5}
    user.apply(BUNDLE, site(entry("good", 2), update=update))
    fleet.refusal = lambda _, start: Rejected("bad file", INVALID_SPEC) if start.files[0].text == "new" else None
    user.apply(BUNDLE, site(entry("new", 2), update=update))
    assert fleet.get(BUNDLE).status.rollout.halt.reason == "Stuck"
    result = user.scale(BUNDLE, "web", 3)
    assert (started_with(fleet)[2], fleet.get(f"{WEB}-3").status.phase) == ("good", "running")
    assert (result.interrupted.restarts, result.warnings[-1]) == (
        (),
        "ca/primary/web-3 will get the last good version, because the rollout is halted",
    )
    fleet.refusal = lambda *_: None
    user.scale(BUNDLE, "web", 4)
    fleet.advance(6, step=3)
    assert (started_with(fleet), fleet.condition(BUNDLE)[0]) == (["new"] * 4, "AllRunning")


def test_the_last_good_version_outlasts_ten_later_generations(fleet, user):
    halt(user)
    for priority in range(1, 11):
        user.apply(BUNDLE, site(entry("new"), priority=priority))
    user.scale(BUNDLE, "web", 4)
    assert started_with(fleet) == ["new", "good", "good", "good"]
    user.undo(BUNDLE)
    fleet.advance(6, step=3)
    assert started_with(fleet) == ["good"] * 4


@pytest.mark.night
def test_the_last_good_template_outlasts_ten_later_generations(fleet, user):
    def template(version):
        return {"command": ["serve"], "files": {"conf": version}}

    user.apply("template/base", template("good"))
    user.apply(BUNDLE, site({"jobName": "web", "count": 2, "template": "base"}))
    for attempt in range(11):
        user.apply("template/base", template(f"attempt {attempt}"))
    user.scale(BUNDLE, "web", 3)
    assert started_with(fleet) == ["attempt 10", "good", "good"]


@pytest.mark.night
def test_members_get_the_failed_version_with_a_warning_if_no_version_has_worked(fleet, user):
    fleet.becomes_ready = False
    user.apply(BUNDLE, site(entry("never ready")))
    fail(user, BUNDLE, site(entry("new")))
    assert user.scale(BUNDLE, "web", 4).warnings[-1] == (
        "ca/primary/web-4 will get the version that failed, because no last good version is available; "
        "see `rmctl why bundle/ca`"
    )


@variants(("web", "crashes"), ("good", True), ("new", False), ("new", True), ("good", False))
def test_an_added_member_does_not_wait_for_the_update_of_a_held_dependency(fleet, user, web, crashes):
    def shop(db, web):
        return site(entry(db, 2, "db"), entry(web, 2, after={"db": "ready"}))

    user.apply(BUNDLE, shop("good", "good"))
    if crashes:
        fail(user, BUNDLE, shop("new", web), "job/ca/primary/db")
    else:
        user.apply(BUNDLE, shop("new", web))
    assert user.scale(BUNDLE, "web", 3).interrupted.restarts == ()
    assert (started_with(fleet), fleet.get(f"{WEB}-3").status.phase) == (["new"] + ["good"] * 4, "running")


def roll_out_service(user, *, crashes):
    fleet = user.fleet
    fleet.write(lambda tx: meta.put(tx, EXPERIMENTS, [NODE_SERVICES]))
    for version in ("good", "new"):
        fleet.becomes_ready = version == "good" or not crashes
        user.apply("template/logs", {"files": {"conf": version}})
        user.apply(SERVICE, {"pool": "local", "update": {"canary": 1}, "job": {"command": ["ship", version]}})
        fleet.advance(1)  # a node service collects its jobs' changes for a moment
    if crashes:
        fleet.exit("job/logs/primary/a", 1)
    fleet.becomes_ready = True
    fleet.advance(1)


def outcomes(fleet, name, *, promoted=False):
    """Preview the stored spec, as a plan or the dry run of a promotion does."""
    with previews.sandbox_of(fleet.store, fleet.manager.fleet) as sandbox:
        if promoted:
            sandbox.write(lambda tx: promote(tx, ref_of(name), "ana"))
        return [job.outcome for job in previews.run_previews(sandbox, ref_of(name))]


@variants(("crashes", "nodes"), (False, "b"), (True, ""), (True, "b"))
def test_a_node_that_joins_gets_the_last_good_version(fleet, user, crashes, nodes):
    for node in nodes:
        fleet.join(node)
    roll_out_service(user, crashes=crashes)
    fleet.join("c")
    fleet.advance(6, step=3)
    count = len(nodes) + 2
    assert (started_with(fleet), outcomes(fleet, SERVICE)) == (["new"] + ["good"] * (count - 1), ["runs"] * count)
    assert outcomes(fleet, SERVICE, promoted=True) == ["runs"] + ["restarts"] * (count - 1)
    user.promote(SERVICE)
    fleet.advance(10)
    assert started_with(fleet) == ["new"] * count


@variants("stop", halt, pause)
def test_the_dry_run_of_a_promotion_names_the_jobs_that_it_restarts(fleet, user, stop):
    stop(user)
    fleet.advance(6, step=3)
    before = fleet.get(BUNDLE)
    assert (outcomes(fleet, BUNDLE), outcomes(fleet, BUNDLE, promoted=True), fleet.get(BUNDLE)) == (
        ["runs"] * 3,
        ["runs", "restarts", "restarts"],
        before,
    )
    user.promote(BUNDLE)
    assert started_with(fleet) == ["new"] * 3


def test_a_job_waits_for_its_own_dependency_although_the_other_replica_has_been_updated(fleet, user):
    def shop(version):
        db = a_job_entry("db", count=2, command=["db", version], requirements=SMALL)
        web = a_job_entry("web", command=["web", version], requirements=SMALL, after={"db": "ready"})
        return a_bundle(db, web, resiliencePolicy={"sameNode": "allow"}, update={"maxUnavailable": 1})

    user.apply(BUNDLE, shop("good"))
    fleet.refusal = lambda _, start: Deferred("busy", 60) if "primary.db" in start.job else None
    user.apply(BUNDLE, shop("new"))
    fleet.advance(12, step=3)
    starts = (start.spec for start in fleet.agents["a"].starts)
    assert [spec.role for spec in starts if list(spec.command) == ["web", "new"]] == ["backup"]
