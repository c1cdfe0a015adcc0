"""Owners beside the built-in controllers: people's changes, data, protection, pauses and cascades."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations.removal import _remove
from rmctl.api.http.problems import Problem
from rmctl.api.http.resources import writes
from rmctl.resources import registry
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.status.incidents import find_incidents, state_of
from rmctl.store import resources
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.maintenance import memory_audit
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support import owners
from tests.support.api_user import CALLER
from tests.support.elastic_fleet import ref_of
from tests.support.owners import AppUser

JOB = "job/b/primary/web"


def web(*arguments, **entry):
    return {**owners.web(*arguments, **entry), "pool": "local"}


DATABASE = web(image="db:1", container={"volumes": {"/data": "data"}})


@pytest.fixture
def user(fleet, tmp_path):
    kind = registry.define("app", lambda _ref, _spec: {})
    yield AppUser(fleet, SecretFiles(tmp_path / "secrets", lambda: "key"))
    assert memory_audit.verify(fleet.store.writer) == ()
    del registry.BY_NAME[kind.name], registry.BY_PLURAL[kind.plural]


def own(user, spec, **options):
    user.apply("app/a", {"own": {"bundle/b": spec}, **options})


def own_nested(user, spec):
    user.apply("app/a", {"own": {"app/middle": {"own": {"bundle/b": spec}}}})


def annotate(user, name, annotations):
    user.fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(name)), annotations=annotations))
    user.advance(3)


def protect(user):
    annotate(user, "bundle/b", {PROTECTED_UNTIL: rfc3339(user.fleet.clock.time + 60)})


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("first", [web("1"), web("2", env={"REMOVED": "later"})], ids=["changed", "removed"])
def test_an_undo_holds_until_its_manifest_changes(user, fleet, force, first):
    own(user, first, force=force)
    own(user, web("2"), force=force)
    user.undo("bundle/b")
    assert fleet.get("bundle/b").document == first
    assert fleet.condition("app/a", "Stalled")[1].startswith("bundle/b was rolled back from generation 2")
    own(user, web("2"), force=force, note="again")
    assert fleet.get("bundle/b").document == first
    own(user, web("3"), force=force)
    assert fleet.get("bundle/b").document == web("3")


def test_a_child_is_being_rolled_back_until_it_is_ready(user, fleet):
    own(user, web("1"))
    own(user, web("2"))
    fleet.becomes_ready = False
    user.undo("bundle/b")
    assert fleet.condition("app/a", "Stalled")[1].startswith("bundle/b is being rolled back from generation 2")
    for agent in fleet.agents.values():
        for instance in agent.instances:
            agent.report(instance, state="ready", ready_at=fleet.clock.time)
    user.advance(3)
    assert fleet.condition("app/a", "Stalled")[1].startswith("bundle/b was rolled back from generation 2")


def test_an_undo_holds_after_the_history_has_forgotten_it(user, fleet):
    own(user, web("1"), force=True)
    own(user, web("2"), force=True)
    user.undo("bundle/b")
    for priority in range(1, 12):
        user.apply("bundle/b", {"priority": priority})
    assert fleet.get("bundle/b").document["jobs"] == web("1")["jobs"]


def test_an_edit_holds_until_the_manifest_changes(user, fleet):
    own(user, web(count=1))
    assert (
        "bundle/b belongs to app/a, whose next write can replace this change"
        in user.scale("bundle/b", "web", 2).warnings
    )
    own(user, web(count=1), note="unrelated")
    assert fleet.get("bundle/b").document == web(count=2)
    assert fleet.condition("app/a", "Stalled")[1].startswith("bundle/b was changed by ana")
    own(user, web("2", count=1))
    assert fleet.get("bundle/b").document == web("2", count=1)


@pytest.mark.parametrize("reason", ["ChildRefused", "ChildOverridden"])
def test_a_stalled_owner_is_not_blamed_on_an_unrelated_child(user, fleet, reason):
    stuck = {"bundle/stuck": web(requirements={"requiredCapacity": 900})}
    user.apply("app/a", {"own": {**stuck, "bundle/b": web(count=1)}})
    if reason == "ChildRefused":
        protect(user)
        user.apply("app/a", {"own": stuck, "prune": ["bundle"]})
    else:
        user.scale("bundle/b", "web", 2)
    incidents = find_incidents(state_of(fleet.get(name), fleet.clock.time) for name in ("app/a", "bundle/stuck"))
    assert {str(root.ref) for incident in incidents for root in incident.roots} == {"app/a", "bundle/stuck"}
    assert fleet.condition("app/a", "Stalled")[0] == reason


def test_force_reverts_an_edit_but_not_the_undo_of_its_revert(user, fleet):
    own(user, web(), force=True)
    fleet.apply("bundle/b", web("hotfix"))
    user.advance(4)
    assert fleet.get("bundle/b").document == web()
    user.undo("bundle/b", to=2)
    assert fleet.get("bundle/b").document == web("hotfix")


def test_a_count_that_the_manifest_omits_is_no_override(user, fleet):
    own(user, web(), force=True)
    user.apply("app/scaler", {"scale": {"b/web": 2}})
    assert fleet.condition("app/a")[0] == "ChildrenReady"
    own(user, web("2"))
    assert fleet.get("bundle/b").document == web("2", count=2)


def test_adoption_restarts_nothing_and_a_deleted_child_returns(user, fleet):
    user.apply("bundle/b", web())
    own(user, web(), force=True)
    assert len(fleet.agents["a"].starts) == 1
    user.delete("bundle/b")
    assert len(fleet.agents["a"].starts) == 2
    assert fleet.condition("app/a")[0] == "ChildrenReady"


def test_an_undo_restores_a_pruned_child_without_its_owner(user, fleet):
    own(user, web())
    user.apply("app/a", {"prune": ["bundle"]})
    user.undo("bundle/b")
    assert fleet.get("bundle/b").owner is None
    assert fleet.get("bundle/b").labels == {}


def test_a_stopped_child_is_not_ready_unless_its_manifest_says_so(user, fleet):
    own(user, web())
    fleet.apply(JOB, {"active": False, "restartedAt": rfc3339(fleet.clock.time)})
    user.apply("app/manual", {"own": {"bundle/c": web(startMode="manual")}})
    assert fleet.condition("app/a") == ("ChildNotReady", "bundle/b is stopped; run `rmctl start bundle/b`")
    assert fleet.condition("app/manual")[0] == "ChildrenReady"
    seen = []
    user.body = lambda ctx, _: seen.extend(bundle.ready for bundle in ctx.list("bundle"))
    user.apply("app/reader", {})
    assert seen == [False, False]


@pytest.mark.parametrize("database", [DATABASE, {**DATABASE, "volumes": ["data"]}], ids=["job", "bundle"])
def test_a_volume_is_neither_dropped_nor_pruned_without_consent(user, fleet, database):
    own_nested(user, database)
    own_nested(user, web())
    assert "would lose volumes" in fleet.condition("app/a", "Stalled")[1]
    user.apply("app/a", {"prune": ["app"]})
    assert "is not pruned, because it has volumes" in fleet.condition("app/a", "Stalled")[1]
    assert fleet.get("bundle/b").document == database
    user.apply("app/a", {"prune": ["app"], "withData": True})
    assert fleet.get("bundle/b") is None


def test_scaling_down_deletes_no_volume(user, fleet):
    user.apply("bundle/b", {**DATABASE, "persistentVolumes": False, "jobs": [{**DATABASE["jobs"][0], "count": 2}]})
    user.apply("app/a", {"scale": {"b": 1}})
    assert fleet.condition("app/a", "Stalled")[1].endswith("run `rmctl scale b 1`")
    assert len(fleet.list("job")) == 2


@pytest.mark.parametrize(
    "change",
    [
        {"prune": ["app"], "withData": True},
        {"scale": {"b": 1}},
        {"own": {"app/middle": {"own": {"bundle/b": web(count=1)}}}},
    ],
    ids=["prune", "scale", "own"],
)
def test_a_protected_job_is_removed_only_after_its_protection(user, fleet, change):
    own_nested(user, web(count=2))
    protect(user)
    user.apply("app/a", change)
    assert "which is protected until" in fleet.condition("app/a", "Stalled")[1]
    assert len(fleet.list("job")) == 2
    user.advance(70)
    assert len(fleet.list("job")) < 2


def test_a_child_that_is_in_use_is_pruned_once_it_is_free(user, fleet):
    user.apply("app/a", {"own": {"app/middle": {"own": {"template/t": {"env": {"A": "1"}}}}}})
    user.apply("bundle/b", web(template="t"))
    user.apply("app/a", {"prune": ["app"]})
    assert fleet.get("template/t") is not None
    user.delete("bundle/b")
    user.advance(30)
    assert fleet.get("template/t") is None


def test_an_owners_template_is_deleted_with_it_only_if_nothing_else_uses_it(user, fleet):
    user.apply("app/a", {"own": {"template/t": {"env": {"A": "1"}}, "bundle/b": web(template="t")}})
    user.apply("bundle/other", web(template="t"))
    with pytest.raises(Problem, match="is in use by bundle/other"):
        user.delete("app/a")
    user.delete("bundle/other")
    user.delete("app/a")


def test_deleting_an_owner_warns_as_deleting_its_descendant_would(user, fleet):
    own_nested(user, DATABASE)
    protect(user)
    volumes, protection = fleet.store.write(lambda tx: writes.delete(tx, ref_of("app/a"), CALLER)).warnings
    assert volumes.startswith("bundle/b: its volumes will be retired")
    assert "is protected until" in protection
    user.advance(3)
    assert fleet.list("app") == ()


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_cascade_reaches_every_level_and_releases_a_volume(user, fleet, is_forced):
    user.apply("app/a", {"own": {"app/middle": {"own": {"bundle/b": web(), "volume/v": {}}}}})
    if is_forced:
        fleet.store.write(lambda tx: _remove(tx, ref_of("app/a"), None, "stuck", CALLER))
    else:
        user.delete("app/a")
    assert [each.ref for kind in ("app", "bundle", "job") for each in fleet.list(kind)] == []
    assert fleet.get("volume/v").owner is None
    assert not fleet.get("volume/v").deleting


def test_a_restart_happens_once_per_reconcile_and_is_limited(user, fleet):
    user.apply("bundle/b", {**web(), "update": {"minReadySeconds": 0}})
    user.body = lambda ctx, _: ctx.restart("b")
    user.apply("app/a", {})
    assert len(fleet.agents["a"].starts) == 2
    for note in "123456":
        user.apply("app/a", {"note": note})
    assert fleet.get("bundle/b").generation == 6
    assert "keeps changing" in fleet.condition("app/a", "Stalled")[1]


def test_scaling_waits_for_an_apply_that_may_be_undone(user, fleet):
    user.apply("bundle/b", web("good"))
    user.apply("bundle/b", {**web("bad"), "update": {"minReadySeconds": 30}}, undo_within=300)
    user.apply("app/a", {"scale": {"b": 3}})
    assert fleet.condition("app/a")[0] == "WaitingForBundle"
    fleet.exit(JOB, 1)
    user.settle_guards()
    user.advance(12)
    assert fleet.get("bundle/b").document == web("good", count=3)


def test_scaling_up_keeps_a_halt_and_its_automatic_undo(user, fleet):
    update = {"update": {"minReadySeconds": 6, "onFailure": "undo"}}
    user.apply("bundle/b", web("good") | update)
    user.advance(4)
    user.apply("bundle/b", web("bad") | update)
    fleet.exit(JOB, 1)
    user.apply("app/a", {"scale": {"b": 2}})
    assert fleet.condition("bundle/b")[0] == "RolloutFailed"
    assert fleet.get(f"{JOB}-2").spec.command == ("serve", "good")
    user.settle_guards()
    assert fleet.get("bundle/b").document == web("good", count=2) | update


@pytest.mark.parametrize(
    "call", [lambda ctx: ctx.restart("b"), lambda ctx: ctx.scale("b", 1)], ids=["restart", "scale"]
)
def test_a_canary_is_not_promoted_as_a_side_effect(user, fleet, call):
    for version in "12":
        user.apply("bundle/b", {**web(version, count=2), "update": {"canary": 1}})
    user.body = lambda ctx, app: app.metadata.finalizers or call(ctx) or ctx.settled(finalizers=["done"])
    user.apply("app/a", {})
    assert fleet.get("bundle/b").generation == 2
    user.promote("bundle/b")
    user.advance(22)
    assert fleet.get("bundle/b").generation == 3


def test_a_restart_that_has_to_wait_does_not_hold_up_the_childs_fix(user, fleet):
    own(user, web("good"))
    own(user, {**web("bad"), "update": {"minReadySeconds": 30}})
    fleet.exit(JOB, 1)
    user.body = lambda ctx, app: owners.follow_spec(ctx, app) or ctx.restart("b")
    user.advance(2)
    assert fleet.get("bundle/b").generation == 2
    own(user, web("fixed"))
    assert fleet.get(JOB).spec.command == ("serve", "fixed")


def test_a_restart_does_not_end_a_job_that_is_stopped_but_still_running(user, fleet):
    user.apply("bundle/b", web())
    fleet.apply(JOB, {"active": False})
    user.body = lambda ctx, _: ctx.restart("b")
    user.apply("app/a", {})
    assert fleet.get(JOB).status.phase == "running"


def test_scaling_does_not_revive_a_deleted_bundle(user, fleet):
    user.apply("bundle/b", web())
    fleet.disconnect("a")
    user.delete("bundle/b")
    user.apply("app/a", {"scale": {"b": 2}})
    assert fleet.get("bundle/b").deleting


@pytest.mark.parametrize("deleted", ["pruned", "app/a", "bundle/b"])
def test_the_undo_of_a_childs_unfinished_deletion_holds(user, fleet, deleted):
    own(user, web())
    fleet.disconnect("a")
    if deleted == "pruned":
        user.apply("app/a", {"prune": ["bundle"]})
    else:
        user.delete(deleted)
    user.undo("bundle/b")
    assert not fleet.get("bundle/b").deleting
    assert bool(fleet.get("bundle/b").owner) == (deleted == "bundle/b")
    assert (fleet.get("app/a") is None) == (deleted == "app/a")
