"""Children that wait, are renamed, or change their owner, beside the built-in controllers."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest

from rmctl import Spec, resource_manager
from rmctl.api.http.operations.history import history_document
from rmctl.api.http.operations.removal import _remove
from rmctl.api.http.resources import writes
from rmctl.controllers.fleet.upgrades.pause_upgrade import copy_owner_pauses
from rmctl.resources import registry
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.labels import KEEP_ANNOTATION
from rmctl.resources.records.event import AUDIT
from rmctl.store import events, queue, resources
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.maintenance import memory_audit
from rmctl.store.pauses import PAUSED
from rmctl.store.specs import declarations, dropped_fields
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support import owners
from tests.support.api_user import CALLER
from tests.support.disruptions import alive
from tests.support.elastic_fleet import ref_of
from tests.support.owners import AppUser, resume
from tests.support.shop_bundle import delay_stops

KEEP = {KEEP_ANNOTATION: "true"}


def web(*arguments, **entry):
    return {**owners.web(*arguments, **entry), "pool": "local"}


ROUTED = web(requirements={"requiredHostPorts": ["8101/tcp"]}, routes=[{"host": "shop.test"}])
DATABASE = web(jobName="db", image="db:1", container={"volumes": {"/data": "data"}})


@pytest.fixture
def user(fleet, tmp_path):
    kind = registry.define("app", lambda _ref, _spec: {})
    yield AppUser(fleet, SecretFiles(tmp_path / "secrets", lambda: "key"))
    assert memory_audit.verify(fleet.store.writer) == ()
    del registry.BY_NAME[kind.name], registry.BY_PLURAL[kind.plural]


def sync(user, name="a", *, force=False, note="", **bundles):
    """Declare these bundles, and prune the others."""
    own = {f"bundle/{bundle}": spec for bundle, spec in bundles.items()}
    user.apply(f"app/{name}", {"own": own, "prune": ["bundle"], "force": force, "note": note})


def annotate(user, name, annotations):
    user.fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(name)), annotations=annotations))
    user.advance(3)


def protect(user, name):
    annotate(user, name, {PROTECTED_UNTIL: rfc3339(user.fleet.clock.time + 40)})


def wake(user, name="app/a"):
    user.fleet.write(lambda tx: queue.enqueue(tx, ref_of(name)))
    user.advance(2)


def orphan(user, name):
    user.fleet.store.write(lambda tx: writes.delete(tx, ref_of(name), CALLER, orphan=True))
    user.advance(2)


def bundles(fleet):
    return {bundle.name: bundle.document for bundle in fleet.list("bundle")}


def starts(fleet):
    return len(fleet.agents["a"].starts)


def stall(fleet, name="app/a"):
    return ": ".join(fleet.condition(name, "Stalled") or ())


def messages(fleet, name, type_):
    with fleet.store.read() as tx:
        return [each.message for each in events.list_for(tx, uid=fleet.get(name).uid, limit=99) if each.type == type_]


class TestWaiting:
    def test_a_removed_database_keeps_running_while_the_rest_deploys(self, user, fleet):
        sync(user, db=DATABASE, b=web(), gone=web(jobName="other"))
        sync(user, b=web("2"), new=web())
        assert bundles(fleet) == {"db": DATABASE, "b": web("2"), "new": web()}
        user.advance(6)  # the rollout of b is watched
        assert stall(fleet) == (
            'ChildRefused: bundle "db": is not pruned, because it has volumes: db/primary/db/data; run `rmctl delete '
            "bundle/db`, or `rmctl annotate bundle/db rmctl/keep=true` to keep it running without its owner"
        )
        annotate(user, "bundle/db", KEEP)
        assert fleet.condition("app/a")[0] == "ChildrenReady"
        assert fleet.get("bundle/db").owner is None

    def test_a_write_that_would_end_a_protected_job_waits_alone(self, user, fleet):
        sync(user, b=web(count=2), c=web())
        protect(user, "bundle/b")
        sync(user, b=web(count=1), c=web("2"))
        assert bundles(fleet) == {"b": web(count=2), "c": web("2")}
        assert "which is protected until" in stall(fleet)
        user.advance(65)
        assert bundles(fleet) == {"b": web(count=1), "c": web("2")}
        assert stall(fleet) == ""

    def test_a_child_or_a_secret_that_changes_too_often_waits_alone(self, user, fleet):
        numbers = count()

        def body(ctx, _):
            number = next(numbers)
            ctx.own("template", "restless", {"env": {"N": str(number)}})
            ctx.own("secret", "restless", {"n": str(number)})
            if number > 8:
                ctx.own("bundle", "b", web())

        user.body = body
        user.apply("app/a", {})
        for _ in range(9):
            wake(user)
        assert fleet.get("template/restless").generation == 5
        assert "keeps changing" in stall(fleet)
        assert list(bundles(fleet)) == ["b"]

    @pytest.mark.parametrize("invalid", ["b", "db", "db2"])
    def test_an_invalid_result_stores_nothing_even_if_that_child_must_wait(self, user, fleet, invalid):
        sync(user, db=DATABASE, b=web(), c=web())
        before = bundles(fleet)
        sync(user, **{"b": web(), "c": web("2"), invalid: web(jobName="db", comand="typo")})
        assert bundles(fleet) == before
        assert "comand" in stall(fleet)

    def test_a_refused_restart_stores_nothing(self, user, fleet):
        sync(user, db=DATABASE, b=web())
        user.body = lambda ctx, app: owners.follow_spec(ctx, app) or ctx.restart("missing")
        sync(user, b=web("2"))
        assert bundles(fleet) == {"db": DATABASE, "b": web()}
        assert stall(fleet) == 'ChildRefused: bundle "missing" not found in project default'

    def test_a_renamed_database_is_not_created_until_the_old_one_is_gone(self, user, fleet):
        sync(user, db=DATABASE, b=web())
        sync(user, db2=DATABASE, b=web("2"))
        assert bundles(fleet) == {"db": DATABASE, "b": web("2")}
        assert 'bundle "db2": is not created, because it has the same job names as bundle/db' in stall(fleet)
        assert "restore the old name, or let it start afresh: run `rmctl delete bundle/db`" in stall(fleet)
        user.delete("bundle/db")
        assert bundles(fleet) == {"db2": DATABASE, "b": web("2")}

    def test_a_renamed_owner_of_a_database_is_not_created_either(self, user, fleet):
        inner = {"own": {"bundle/db": DATABASE}}
        for name in ("app/old", "app/new"):
            user.apply("app/a", {"own": {name: inner}, "prune": ["app"]})
        assert [app.name for app in fleet.list("app")] == ["a", "old"]

    def test_the_users_of_a_waiting_bundle_keep_their_names_and_specs(self, user, fleet):
        def client(database, name):
            return web(jobName=name, after={f"{database}/db": "ready"})

        sync(user, db=DATABASE, front=client("db", "front"), api=client("db", "api"), b=web())
        before = bundles(fleet)
        sync(user, db2=DATABASE, front2=client("db2", "front"), api=client("db2", "api"), b=web("2"))
        assert bundles(fleet) == {**before, "b": web("2")}

    def test_a_route_stays_with_a_bundle_whose_prune_waits(self, user, fleet):
        sync(user, old=ROUTED, b=web())
        protect(user, "bundle/old")
        successor = {**ROUTED, "jobs": [{**ROUTED["jobs"][0], "jobName": "next"}]}
        sync(user, new=successor, b=web("2"))
        assert bundles(fleet) == {"old": ROUTED, "b": web("2")}
        user.advance(65)
        assert bundles(fleet) == {"new": successor, "b": web("2")}

    def test_a_pause_covers_only_the_owner_and_outlasts_its_parents_writes(self, user, fleet):
        def parent(version):
            user.apply("app/top", {"own": {"app/a": {"own": {"bundle/b": web(version)}}}, "force": True})

        parent("1")
        annotate(user, "app/a", {**fleet.get("app/a").annotations, PAUSED: ""})
        parent("2")
        fleet.exit("job/b/primary/web", 1)
        user.advance(12)
        assert fleet.condition("app/a")[0] == "Paused"
        assert bundles(fleet) == {"b": web("1")}
        assert starts(fleet) == 2


@pytest.mark.parametrize("option", [False, True])
def test_the_option_of_earlier_definitions_is_accepted_and_has_no_effect(option):
    def reconcile(ctx, _resource):
        return ctx.settled()

    with_option = resource_manager("app", spec=Spec, independent_children=option)(reconcile)
    assert with_option == resource_manager("app", spec=Spec)(reconcile)


def test_an_undo_survives_a_change_of_the_owners_spec_that_adds_a_sibling(user, fleet):
    sync(user, b=web("1"))
    sync(user, b=web("2"))
    user.undo("bundle/b")
    sync(user, b=web("2"), c=web())
    assert bundles(fleet) == {"b": web("1"), "c": web()}


def test_the_upgrade_copies_a_pause_down_a_tree_and_a_resume_lifts_only_the_copies(user, fleet):
    def paused():
        return {str(each.ref) for each in (*fleet.list("app"), *fleet.list("bundle")) if PAUSED in each.annotations}

    inner = {"own": {"bundle/b": web(), "bundle/mine": web(), "bundle/later": web()}}
    user.apply("app/top", {"own": {"app/a": inner, "app/free": {"own": {"bundle/c": web()}}}})
    free = fleet.get("app/free")
    fleet.write(lambda tx: resources.replace(tx, free, labels={**free.labels, "rmctl/independent": "true"}))
    for name in ("app/top", "bundle/mine"):
        annotate(user, name, {PAUSED: ""})
    fleet.write(copy_owner_pauses)
    assert paused() == {"app/top", "app/a", "bundle/b", "bundle/mine", "bundle/later"}
    annotate(user, "bundle/later", {PAUSED: "by a person"})
    fleet.write(lambda tx: resume(tx, ref_of("app/top")))
    assert paused() == {"bundle/mine", "bundle/later"}

    annotate(user, "app/top", {PAUSED: ""})
    fleet.write(copy_owner_pauses)  # as at the next start
    assert paused() == {"app/top", "bundle/mine", "bundle/later"}


class TestRenamesAndMoves:
    def test_a_bundle_is_renamed_together_with_its_route(self, user, fleet):
        sync(user, old=ROUTED)
        sync(user, new=ROUTED)
        assert list(bundles(fleet)) == ["new"]
        assert fleet.get("route/shop.test").spec.bundle == "new"

    def test_a_renamed_bundles_job_with_hold_starts_after_the_old_one_has_exited(self, user, fleet, monkeypatch):
        sync(user, old=web(onDisconnect="hold"))
        (job,) = fleet.list("job")
        delay_stops(fleet, job.status.node, str(job.ref), monkeypatch)
        sync(user, new=web(onDisconnect="hold"))
        assert starts(fleet) == 1
        fleet.advance(5)
        sync(user, new=web(onDisconnect="hold"), unrelated=web(onDisconnect="hold"))
        assert starts(fleet) == 2
        fleet.agents[job.status.node].report(job.status.instance_id, state="exited", signal=15, cause="stopped")
        fleet.advance(1)
        assert starts(fleet) == 3

    def test_a_released_bundle_keeps_its_route(self, user, fleet):
        sync(user, old=ROUTED)
        annotate(user, "bundle/old", KEEP)
        sync(user, new=ROUTED)
        assert '"shop.test" is already used by bundle/old' in stall(fleet)
        assert list(bundles(fleet)) == ["old"]

    @pytest.mark.parametrize("order", ["ab", "ba"])
    def test_a_child_moves_in_either_order_without_a_restart(self, user, fleet, order):
        sync(user, "a", b=web())
        uid = fleet.get("bundle/b").uid
        annotate(user, "bundle/b", KEEP)
        for name in order:
            sync(user, name, **({"b": web()} if name == "b" else {}))
        moved = fleet.get("bundle/b")
        assert (moved.uid, moved.generation, moved.owner) == (uid, 1, fleet.get("app/b").uid)
        assert [fleet.condition(f"app/{name}")[0] for name in "ab"] == ["ChildrenReady"] * 2
        assert starts(fleet) == 1
        sync(user, "b")
        assert bundles(fleet) == {}

    def test_a_renamed_owner_adopts_everything_and_an_undo_still_holds(self, user, fleet):
        def declare(name, version):
            user.apply(name, {"own": {"bundle/b": web(version), "volume/v": {}, "secret/s": {"k": "1"}}})

        declare("app/a", "1")
        declare("app/a", "2")
        user.undo("bundle/b")
        before = starts(fleet)
        orphan(user, "app/a")
        declare("app/b", "2")
        assert {fleet.get(name).owner for name in ("bundle/b", "volume/v")} == {fleet.get("app/b").uid}
        assert "bundle/b was rolled back from generation 2" in stall(fleet, "app/b")
        assert starts(fleet) == before

    def test_the_new_owner_removes_the_fields_that_it_omits(self, user, fleet):
        sync(user, b={**web(), "priority": 1})
        orphan(user, "app/a")
        sync(user, "b", b=web())
        assert bundles(fleet) == {"b": web()}


def test_a_manifest_may_ask_for_its_release(user, fleet):
    user.body = lambda ctx, _: ctx.own("bundle", "b", web(), annotations={**KEEP, "team": "shop"})
    for name in ("app/a", "app/b"):
        user.apply(name, {})
        assert fleet.condition(name)[0] == "ChildrenReady"
        user.delete(name)
    assert fleet.get("bundle/b").annotations == {"rmctl/user": "app/a", "team": "shop"}
    assert starts(fleet) == 1


def test_a_paused_owners_deletion_releases_a_running_child(user, fleet):
    sync(user, b=web())
    annotate(user, "bundle/b", KEEP)
    annotate(user, "app/a", {PAUSED: ""})
    user.delete("app/a")
    assert fleet.condition("job/b/primary/web")[0] == "Running"


def test_a_person_who_applies_a_released_bundle_takes_it_over(user, fleet):
    sync(user, b=web())
    orphan(user, "app/a")
    user.apply("bundle/b", web("mine"))
    sync(user, "b", b=web())
    assert "already exists" in stall(fleet, "app/b")
    assert bundles(fleet) == {"b": web("mine")}


@pytest.mark.parametrize("value", ["false", "", "yes"])
def test_only_true_keeps_a_child(user, fleet, value):
    sync(user, b=web())
    annotate(user, "bundle/b", {KEEP_ANNOTATION: value})
    sync(user)
    assert bundles(fleet) == {}


@pytest.mark.parametrize("how", ["delete", "force", "prune"])
def test_a_kept_grandchild_survives_and_its_volumes_delay_nothing(user, fleet, how):
    user.apply("app/a", {"own": {"app/middle": {"own": {"bundle/db": DATABASE, "bundle/b": web()}}}})
    annotate(user, "bundle/db", KEEP)
    if how == "force":
        fleet.store.write(lambda tx: _remove(tx, ref_of("app/a"), None, "stuck", CALLER))
    elif how == "prune":
        user.apply("app/a", {"prune": ["app"]})
    else:
        user.delete("app/a")
    assert fleet.get("app/middle") is None
    assert list(bundles(fleet)) == ["db"]


@pytest.mark.parametrize("how", ["deleted", "deleted by 0.6.0", "pruned"])
@pytest.mark.parametrize("child", [{"volume/v": {}}, {"secret/s": {"k": "1"}}], ids=["volume", "secret"])
def test_kept_data_goes_back_only_to_the_same_owner(user, fleet, child, how):
    def let_go():
        if how == "pruned":
            user.apply("app/a", {"prune": ["volume", "secret"]})
        else:
            user.delete("app/a")
        if how == "deleted by 0.6.0" and (volume := fleet.get("volume/v")):
            uid = volume.uid
            fleet.write(lambda tx: declarations.put(tx, uid, declarations.find(tx, uid)._replace(former_owner="")))

    user.apply("app/a", {"own": child})
    let_go()
    user.apply("app/b", {"own": child})
    assert "already exists" in stall(fleet, "app/b")
    user.apply("app/a", {"own": child})
    assert stall(fleet) == ""
    let_go()
    user.apply("app/b", {"own": child, "force": True})
    assert stall(fleet, "app/b") == ""
    user.delete("app/b")
    user.apply("app/a", {"own": child})
    assert "already exists, and was kept by app/b" in stall(fleet)


def test_the_cause_labels_generations_and_refusals_but_rewrites_nothing(user, fleet):
    user.body = lambda ctx, app: owners.follow_spec(ctx, app) or ctx.cause(app.spec.note)
    sync(user, b=web("1"), note="aaa Add the shop\n\nWith a body")
    sync(user, b=web("2"), note="bbb Break it")
    user.undo("bundle/b")
    sync(user, b=web(comand=1), note="ccc Mistype it")
    assert stall(fleet).startswith('ChildRefused: ccc Mistype it: bundle "b": ')
    with fleet.store.read() as tx:
        history = history_document(tx, ref_of("bundle/b"))["items"]
    assert [(item["by"], item.get("cause")) for item in history] == [
        ("ana", None),
        ("app/a", "bbb Break it"),
        ("app/a", "aaa Add the shop"),
    ]
    assert "app/a applied generation 2: bbb Break it" in messages(fleet, "bundle/b", AUDIT)


def test_an_undo_holds_through_unrelated_commits_even_with_force(user, fleet):
    commit = {"b": web("1"), "c": web("1")}

    def body(ctx, _):
        ctx.cause(str(commit))
        for name, spec in commit.items():
            ctx.own("bundle", name, spec, force=True)

    def push(**changed):
        commit.update(changed)
        wake(user)

    user.body = body
    user.apply("app/a", {})
    push(b=web("2"))
    user.undo("bundle/b")
    push(c=web("2"))
    assert bundles(fleet) == {"b": web("1"), "c": web("2")}
    user.apply("app/a", {"force": True})
    assert bundles(fleet) == {"b": web("1"), "c": web("2")}
    push(b=web("3"))
    assert bundles(fleet) == {"b": web("3"), "c": web("2")}


class Renamed(Spec):
    owned: dict[str, Any] = {}  # noqa: RUF012
    prune: tuple[str, ...] = ()
    force: bool = False
    note: str = ""


def rename_the_field(user):
    def body(ctx, app):
        for ref, spec in app.spec.owned.items():
            ctx.own(*ref.split("/"), spec)
        ctx.prune("bundle", with_data=True)

    user.body = body
    user.redefine(spec=Renamed)
    wake(user)


def test_a_dropped_field_prunes_nothing_until_the_owner_is_applied_again(user, fleet):
    sync(user, b=web(), c=web())
    rename_the_field(user)
    wake(user)
    assert list(bundles(fleet)) == ["b", "c"]
    assert stall(fleet) == (
        "ChildRefused: keeping bundle/b, bundle/c until app/a is applied again, because the definition ignores "
        "spec.own, which its model no longer has"
    )
    assert len(messages(fleet, "app/a", "FieldsDropped")) == 1
    user.apply("app/a", {"owned": {"bundle/b": web()}})
    assert list(bundles(fleet)) == ["b"]
    assert starts(fleet) == 2


def test_a_dropped_field_does_not_give_a_child_the_models_defaults(user, fleet):
    def body(ctx, _app):
        ctx.own("bundle", "b", web("default"))
        ctx.scale("scaled", 1)

    user.apply("bundle/scaled", web(count=3))
    sync(user, b=web("7"))
    before = alive(fleet)
    user.body = body
    user.redefine(spec=Renamed)
    wake(user)
    assert alive(fleet) == before
    assert stall(fleet).startswith("ChildRefused: keeping bundle/b, bundle/scaled until app/a is applied again")
    user.apply("app/a", {"note": "again"})
    assert bundles(fleet) == {"b": web("default"), "scaled": web(count=1)}


class WithoutNote(Spec):
    own: dict[str, Any] = {}  # noqa: RUF012
    force: bool = False
    prune: tuple[str, ...] = ()
    with_data: bool = False
    scale: dict[str, int] = {}  # noqa: RUF012


def test_a_field_that_is_removed_without_a_successor_is_ignored(user, fleet):
    def body(ctx, _app):
        ctx.own("bundle", "b", web("2"))
        ctx.prune("bundle")

    user.apply("app/a", {"own": {"bundle/b": web(), "bundle/c": web()}, "note": "obsolete"})
    user.body = body
    user.redefine(spec=WithoutNote)
    wake(user)
    assert bundles(fleet) == {"b": web("2")}
    assert messages(fleet, "app/a", "FieldsDropped") == []


def test_a_field_that_was_already_dropped_at_the_upgrade_changes_nothing(user, fleet):
    sync(user, b=web())
    uid = fleet.get("app/a").uid
    fleet.write(lambda tx: dropped_fields.forget(tx, uid))
    rename_the_field(user)
    assert bundles(fleet) == {}
    assert messages(fleet, "app/a", "FieldsDropped") == []
    user.delete("app/a")
    with fleet.store.read() as tx:
        assert dropped_fields.find(tx, uid) is None


@pytest.mark.parametrize("force", [False, True])
def test_an_owner_and_a_scaler_name_each_other_and_do_not_fight(user, fleet, force):
    sync(user, b=web(count=1), force=force)
    user.apply("app/scaler", {"scale": {"b": 3}})
    assert fleet.get("bundle/b").generation == 2
    assert stall(fleet) == (
        "ChildOverridden: app/scaler also sets spec.jobs[web].count of bundle/b, and is not reverted; "
        "remove the field from the manifest, or delete app/scaler"
    )
    assert fleet.condition("app/scaler", "Contested")[1] == (
        "app/a sets the count of b/web to 1, not 3; remove the count from its manifest"
    )
    sync(user, b=web(), force=force)
    wake(user, "app/scaler")
    assert bundles(fleet) == {"b": web(count=3)}
    assert (stall(fleet), fleet.condition("app/scaler", "Contested")) == ("", None)


@pytest.mark.parametrize(
    ("declared", "scaled", "kept"), [(2, 3, 3), (3, 2, 2), (2, 0, 0), (0, 2, 2), (3, None, 3), (0, None, 1)]
)
def test_dropping_the_count_of_a_child_stops_no_job(user, fleet, declared, scaled, kept):
    sync(user, b=web(count=declared))
    if scaled is not None:
        user.scale("bundle/b", "web", scaled)
    before = alive(fleet)
    for manifest in (web(), {**web(), "update": {"maxUnavailable": 2}}):
        sync(user, b=manifest)
        assert (fleet.get("bundle/b").spec.jobs[0].count, stall(fleet)) == (kept, "")
    assert before.items() <= alive(fleet).items()


def test_an_undo_does_not_merely_take_back_a_scalers_start_from_zero(user, fleet):
    sync(user, b=web())
    user.apply("app/scaler", {"scale": {"b": 0}})
    sync(user, b=web("bad"))
    user.apply("app/scaler", {"scale": {"b": 3}})
    assert user.undo("bundle/b")["repeats"] == 2
    assert bundles(fleet) == {"b": web(count=3)}


def test_force_reverts_a_persons_edit_that_a_scalers_write_has_followed(user, fleet):
    sync(user, b=web(), force=True)
    annotate(user, "app/a", {PAUSED: ""})
    fleet.apply("bundle/b", web("hotfix"))
    user.apply("app/scaler", {"scale": {"b": 2}})
    annotate(user, "app/a", {})
    assert bundles(fleet) == {"b": web(count=2)}


def test_force_reverts_the_write_of_a_scaler_that_is_gone(user, fleet):
    sync(user, b=web(count=1), force=True)
    user.apply("app/scaler", {"scale": {"b": 3}})
    user.delete("app/scaler")
    user.advance(31)
    assert bundles(fleet) == {"b": web(count=1)}


def test_two_scalers_name_each_other(user, fleet):
    user.apply("bundle/b", web())
    user.apply("app/x", {"scale": {"b": 2}})
    user.apply("app/y", {"scale": {"b": 3}})
    wake(user, "app/x")
    assert fleet.condition("app/x", "Contested")[1].startswith("app/y also sets the count of b/web, to 3")
    assert fleet.condition("app/y", "Contested")[1].startswith("app/x also sets the count of b/web, to 2")
    user.advance(31)
    assert fleet.get("bundle/b").generation == 4


@pytest.mark.parametrize("entry", [{"jobName": "jb"}, {"template": "jb"}])
def test_a_bundle_waits_for_its_template_instead_of_running_with_that_of_another_owner(user, entry):
    user.apply("app/a", {"own": {"template/jb": {"env": {"DB": "shared"}}}})
    own = {"template/jb": {"env": {"DB": "staging"}}, "bundle/c": web(**entry), "bundle/other": web()}
    user.apply("app/b", {"own": own})
    assert [bundle.name for bundle in user.fleet.list("bundle")] == ["other"]
