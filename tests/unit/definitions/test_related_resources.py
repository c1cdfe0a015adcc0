"""The methods of `ctx` that read and write other resources, as `Trial` runs them."""

from __future__ import annotations

import asyncio
import os
from itertools import count

import pytest

from rmctl import Deferred, Object, condition_false, condition_true, resource_manager
from rmctl.api.http.owners import changes, reads, write_path
from rmctl.client import Client, Error
from rmctl.controllers.definitions.server import attempts, fairness
from rmctl.store.db.statements import Statement
from rmctl.store.maintenance import memory_audit
from rmctl.testing import Invalid, Trial
from tests.support.owners import AppSpec, an_app, follow_spec, web

TOKEN = "made-up-token-for-a-test"


@pytest.fixture
def start():
    """Return a function that applies and reconciles `app/a`."""
    trials = []

    def start(body=follow_spec, project="default", **spec):
        trial = Trial(an_app(body), project=project)
        trials.append(trial)
        apply(trial, **spec)
        return trial

    yield start
    for trial in trials:
        assert memory_audit.verify(trial._store.writer) == ()
        trial.close()


def apply(trial, key="a", **spec):
    trial.apply(key, spec)
    trial.run()


def put(trial, ref, spec, **metadata):
    kind, name = ref.split("/")
    trial.put({"kind": kind, "metadata": {"name": name, **metadata}, "spec": spec})


def env(value):
    return {"env": {"V": str(value)}}


def ready(trial, key="a"):
    (condition,) = (each for each in trial.get(key).conditions if each.type == "Ready")
    return f"{condition.reason}: {condition.message}"


def saying(ctx, value):
    return ctx.settled(conditions=[condition_true("Ready", "Saw", str(value))])


def test_an_owner_is_ready_only_while_its_child_is_ready_with_its_current_spec(start):
    trial = start(own={"bundle/b": web()})
    assert ready(trial) == "WaitingForChild: bundle/b is not ready yet"
    trial.set_ready("bundle/b")
    assert trial.run() == 1
    assert ready(trial) == "ChildrenReady: 1 of 1 children ready"
    apply(trial, own={"bundle/b": web("2")})
    assert trial.children("a")["bundle/b"].spec == web("2")
    assert not trial.get("a").ready
    trial.set_ready("bundle/b", False, message="has failed", stalled=True)
    trial.run()
    assert ready(trial) == "ChildNotReady: bundle/b: has failed"
    assert trial.get("a").condition("Stalled") == "True/ChildNotReady"


def test_own_returns_a_child_that_is_not_ready_for_a_new_manifest(start):
    seen = []
    trial = start(lambda ctx, app: seen.append(ctx.own("template", "t", env(app.spec.note))))
    trial.set_ready("template/t")
    trial.run()
    apply(trial, note="2")
    assert seen[0] == Object("template", "t", {}, env(""), {}, ready=False, deleting=False, owned=True)
    assert [child.ready for child in seen] == [False, True, False]


@pytest.mark.parametrize(("report", "expected"), [(condition_true, "WaitingForChild"), (condition_false, "Mine")])
def test_only_a_definitions_own_problem_outranks_an_unready_child(start, report, expected):
    def body(ctx, _):
        ctx.own("bundle", "b", web())
        return ctx.settled(conditions=[report("Ready", "Mine", "")])

    assert start(body).get("a").condition("Ready") == f"False/{expected}"


def test_an_early_return_keeps_the_children_but_not_their_readiness(start):
    trial = start(lambda ctx, _: ctx.get("template", "stop") or ctx.own("bundle", "b", web()))
    trial.set_ready("bundle/b")
    trial.run()
    put(trial, "template/stop", {})
    trial.run()
    assert list(trial.children("a")) == ["bundle/b"]
    assert trial.get("a").condition("Ready") == "Unknown/NotReported"


def test_prune_deletes_only_the_omitted_children_of_its_kind(start):
    trial = start(own={"bundle/b": web(), "bundle/c": web(), "template/t": {}})
    put(trial, "bundle/other", web())
    apply(trial, own={"bundle/b": web()}, prune=["bundles"])
    assert list(trial.children("a")) == ["bundle/b", "template/t"]
    trial.delete("a")
    assert [ref for ref in ("app/a", "bundle/b", "template/t", "bundle/other") if trial.find(ref)] == ["bundle/other"]


def test_a_reconcile_that_an_effect_cuts_short_neither_prunes_nor_restarts(start):
    def body(ctx, app):
        if app.spec.note:
            ctx.prune("bundle")
            ctx.restart("b")
            ctx.effects.ensure(key="k", kind="K", request={}, observe=lambda: None, apply=lambda: Deferred("busy", 9))
        ctx.own("bundle", "b", web())

    trial = start(body)
    apply(trial, note="x")
    assert trial.children("a")["bundle/b"].spec == web()


def test_an_exception_writes_nothing_but_subscribes(start):
    trial = start(lambda ctx, _: (ctx.own("bundle", "b", web()), ctx.get("template", "t").spec))
    trial.run_for(200)
    assert trial.children("a") == {}
    put(trial, "template/t", {})
    trial.run_for(1)
    assert list(trial.children("a")) == ["bundle/b"]


def test_one_refused_write_stores_none(start):
    trial = start(own={"secret/s": {"k": TOKEN}, "template/t": {}, "bundle/b": {"jobs": 1}})
    assert ready(trial).startswith('ChildRefused: bundle "b": spec.jobs: ')
    assert trial.children("a") == {}
    assert trial.secret("s", "k") is None
    assert trial.run_for(31) == 1


def test_a_taken_name_is_refused_and_only_an_ownerless_one_can_be_adopted(start):
    trial = start()
    put(trial, "template/t", {"env": {"A": "1", "B": "2"}})
    apply(trial, own={"template/t": {}})
    assert ready(trial).endswith('"t": already exists; choose another name, or adopt it with force=True')
    apply(trial, own={"template/t": {"env": {"A": "1", "B": "2"}}}, force=True)
    assert trial.children("a")["template/t"].generation == 1
    apply(trial, own={"template/t": {"env": {"A": "1"}}})
    assert trial.find("template/t").spec == {"env": {"A": "1"}}
    apply(trial, "b", own={"template/t": {}}, force=True)
    assert ready(trial, "b") == (
        'ChildRefused: template "t": belongs to app/a; choose another name, '
        "or run `rmctl annotate template/t rmctl/keep=true` and remove it from app/a"
    )
    trial.delete("a")
    trial.run()
    assert list(trial.children("b")) == ["template/t"]


def test_a_child_has_its_owners_project_and_limits(start):
    trial = start(project="team")
    pool = trial.find("pool/default").spec | {"queue": {"projects": {"team": {"maxPriority": 0}}}}
    put(trial, "pool/default", pool)
    apply(trial, own={"bundle/b": {**web(), "priority": 100}})
    assert trial.get("a").condition("Stalled") == "True/ChildRefused"
    assert "priority" in ready(trial)
    apply(trial, own={"bundle/b": web()})
    metadata = trial.find("bundle/b").document["metadata"]
    assert (metadata["namespace"], metadata["user"]) == ("team", "app/a")
    assert [(each["kind"], each["name"]) for each in metadata["ownerReferences"]] == [("app", "a")]


def test_a_list_follows_only_its_labels_and_its_project(start):
    trial = start(lambda ctx, _: saying(ctx, [each.name for each in ctx.list("template", {"x": "1", "y": "2"})]))
    put(trial, "template/half", {}, labels={"x": "1"})
    put(trial, "template/foreign", {}, labels={"x": "1", "y": "2"}, project="other")
    assert trial.run_for(1) == 0
    put(trial, "template/t", {}, labels={"x": "1", "y": "2"})
    assert trial.run() == 1
    assert ready(trial) == "Saw: ['t']"
    put(trial, "template/t", {})
    trial.run()
    assert ready(trial) == "Saw: []"


def test_a_read_that_is_no_longer_made_no_longer_wakes(start):
    trial = start(lambda ctx, app: app.spec.note and ctx.get("template", app.spec.note), note="t")
    apply(trial)
    put(trial, "template/t", {})
    assert trial.run() == 0


def test_a_resource_does_not_wake_itself(start):
    numbers = count()
    assert ready(start(lambda ctx, _: ctx.list("app") and saying(ctx, next(numbers)))) == "Saw: 0"


def test_a_write_needs_no_query_unless_its_kind_has_a_reader(start, monkeypatch):
    trial = start(lambda ctx, _: ctx.get("bundle", "b"))
    tables = []
    run = Statement.run
    monkeypatch.setattr(Statement, "run", lambda self, *rest: tables.extend(self.reads()) or run(self, *rest))
    put(trial, "template/t", {})
    assert "subscriptions" not in tables
    put(trial, "bundle/b", web())
    assert "subscriptions" in tables


def test_writes_that_depend_on_a_changed_spec_are_not_stored(start):
    def body(ctx, _):
        if source := ctx.get("template", "source"):
            put(trial, "template/source", env(2))
            ctx.own("template", "copy", source.spec)

    trial = start(body)
    put(trial, "template/source", env(1))
    trial.run()
    assert trial.find("template/copy").spec == env(2)
    assert trial.find("template/copy").generation == 1


def test_a_prune_that_depends_on_a_changed_child_is_not_stored(start):
    def body(ctx, _):
        if ctx.own("bundle", "green", web()).ready:
            put(trial, "bundle/green", web("edited"))
        else:
            ctx.own("bundle", "blue", web())
        ctx.prune("bundle")

    trial = start(body)
    blue = trial.find("bundle/blue")
    trial.set_ready("bundle/green")
    trial.run()
    assert trial.find("bundle/blue") == blue


def test_a_status_that_changes_before_the_subscription_is_stored_is_not_missed(start):
    def body(ctx, app):
        source = app.spec.note and ctx.get("template", "t")
        if source:
            trial.set_ready("template/t")
        return saying(ctx, source and source.ready)

    trial = start(body)
    put(trial, "template/t", {})
    apply(trial, note="go")
    assert ready(trial) == "Saw: True"


def test_resources_that_keep_waking_each_other_are_slowed_until_they_settle(start, monkeypatch):
    for module in (fairness, attempts):
        monkeypatch.setattr(module, "MAX_WAKE_UPS", 5)
    numbers = count()
    trial = start(lambda ctx, app: saying(ctx, ctx.get("app", app.spec.note) and next(numbers)), note="b")
    trial.apply("b", {"note": "a"})
    assert trial.run() < 15
    assert trial.run_for(20) <= 8
    assert any(event.startswith("ReconcileSpinning") for event in trial.events("a"))
    trial.delete("b")
    trial.run_for(20)
    assert trial.run_for(60) == 0


def test_a_manifest_that_keeps_changing_is_limited_unless_the_owners_spec_changes(start):
    numbers = count()
    trial = start(lambda ctx, _: ctx.own("template", "t", env(next(numbers))))
    for _ in range(9):
        trial.wake("a")
        trial.run()
    assert trial.find("template/t").generation == 5
    assert "keeps changing" in ready(trial)
    apply(trial, note="new")
    assert trial.find("template/t").generation == 6


def test_a_secret_that_keeps_changing_is_limited(start):
    numbers = count()
    assert "keeps changing" in ready(start(lambda ctx, _: ctx.own("secret", "s", {"k": str(next(numbers))})))


def test_a_tree_has_four_levels_and_is_deleted_as_a_whole(start):
    trial = start(lambda ctx, app: ctx.own("app", f"{app.key}a", {}))
    assert ready(trial).endswith('app "aaaaaa": would put a child more than 4 levels below app/a')
    trial.delete("a")
    assert trial.get("aaaaa") is None
    assert trial.get("a") is None


def test_an_owner_cannot_adopt_its_ancestor(start):
    trial = start(own={"app/b": {"own": {"app/a": {}}, "force": True}})
    assert ready(trial, "b") == 'ChildRefused: app "a": would own itself'


def test_children_outlast_their_owners_finalizer_and_the_owner_outlasts_them(start):
    def body(ctx, app):
        follow_spec(ctx, app)
        is_done = app.deleting and ctx.get("template", f"{app.key}-done")
        return ctx.settled(finalizers=[] if is_done else ["backup"])

    trial = start(body, own={"app/b": {}, "bundle/db": web()})
    trial.delete("a")
    trial.run()
    assert list(trial.children("a")) == ["app/b", "bundle/db"]
    put(trial, "template/a-done", {})
    trial.run()
    assert list(trial.children("a")) == ["app/b"]
    assert ready(trial) == "Deleting: is being deleted: waiting for app/b"
    put(trial, "template/b-done", {})
    trial.run()
    assert trial.get("a") is None


def test_a_secret_wakes_its_reader_and_is_masked_except_in_manifests(start):
    def body(ctx, _):
        value = ctx.secret("s", "k")
        ctx.own("template", "t", env("postgres:17"))
        return ctx.settled(conditions=[condition_false("Ready", "Saw", f"{value} {len(value or '')}")])

    trial = start(body)
    assert ready(trial) == "Saw: None 0"
    for value in (TOKEN, "postgres"):
        trial.set_secret("s", "k", value)
        trial.run()
        assert ready(trial) == f"Saw: *** {len(value)}"
    assert trial.find("template/t").spec == env("postgres:17")


def test_a_generated_password_is_made_once_and_outlives_its_owner(start):
    numbers = count()
    trial = start(lambda ctx, _: ctx.own("secret", "db", {"pw": ctx.secret("db", "pw") or f"pw-{next(numbers)}"}))
    trial.delete("a")
    apply(trial)
    assert trial.get("a").ready
    assert trial.secret("db", "pw") == "pw-0"
    apply(trial, "b")
    assert ready(trial, "b") == 'ChildRefused: secret "db": belongs to app/a; choose another name'


def test_a_persons_secret_value_holds(start):
    trial = start()
    trial.set_secret("s", "k", "mine")
    apply(trial, own={"secret/s": {"k": "1"}})
    assert "already exists" in ready(trial)
    apply(trial, own={"secret/s": {"k": "1"}}, force=True)
    assert trial.secret("s", "k") == "1"
    apply(trial, own={"secret/s": {"k": "1"}})
    trial.set_secret("s", "k", "mine")
    trial.run()
    assert trial.get("a").condition("Stalled") == "True/ChildOverridden"
    assert trial.secret("s", "k") == "mine"
    apply(trial, own={"secret/s": {"k": "2"}})
    assert trial.secret("s", "k") == "2"


BAD_CALLS = {
    'ctx.get: unknown kind "bundel"': lambda ctx: ctx.get("bundel", "b"),
    'ctx.get: name: should have at least 1 character, got ""': lambda ctx: ctx.get("bundle", ""),
    "ctx.get: name: control characters": lambda ctx: ctx.get("bundle", "a\0"),
    "ctx.get: secrets are not resources": lambda ctx: ctx.get("secret", "s"),
    "ctx.list: cannot read drains": lambda ctx: ctx.list("drain"),
    "ctx.list: labels: should be a valid dictionary, got a string": lambda ctx: ctx.list("bundle", "a=b"),
    "ctx.secret: name: expected lower-case": lambda ctx: ctx.secret("../other/s", "k"),
    "ctx.own: pools are cluster-scoped": lambda ctx: ctx.own("pool", "p", {}),
    "ctx.own: jobs belong to their bundle": lambda ctx: ctx.own("job", "a/primary/b", {}),
    "ctx.own: migrations cannot be owned": lambda ctx: ctx.own("migration", "m", {}),
    "ctx.own: metadata.name: expected lower-case": lambda ctx: ctx.own("bundle", "A_b", web()),
    "ctx.own: the arguments must be JSON values": lambda ctx: ctx.own("bundle", "b", {"jobs": {1}}),
    "ctx.own: bundle/b has deleteAfterSeconds": lambda ctx: ctx.own("bundle", "b", {"deleteAfterSeconds": 1}),
    "ctx.own: bundle/b is declared twice": lambda ctx: [ctx.own("bundle", "b", web()) for _ in "12"],
    "ctx.own: the manifest contains a secret": lambda ctx: ctx.own("template", "t", env(ctx.secret("s", "k"))),
    "ctx.own: values.k: must not be empty": lambda ctx: ctx.own("secret", "t", {"k": ""}),
    "ctx.own: template/c exceeds the limit of 2": lambda ctx: [ctx.own("template", name, {}) for name in "abc"],
    "ctx.get: a reconcile can make at most 2": lambda ctx: [ctx.get("template", name) for name in "abc"],
    "ctx.list: found 1 items": lambda ctx: ctx.list("app"),
    "ctx.prune: jobs belong to their bundle": lambda ctx: ctx.prune("job"),
    "ctx.cause: text: should be a valid string, got 7": lambda ctx: ctx.cause(7),
    "ctx.own: metadata.annotations.a b": lambda ctx: ctx.own("template", "t", {}, annotations={"a b": ""}),
    "ctx.own: a secret has no labels": lambda ctx: ctx.own("secret", "t", {"k": "1"}, annotations={"a": ""}),
    "ctx.scale: count: should be greater than or equal to 0, got -1": lambda ctx: ctx.scale("b/web", -1),
    "ctx.scale: count: should be a valid integer, got 1.5": lambda ctx: ctx.scale("b/web", 1.5),
    'ChildRefused: bundle "b" not found': lambda ctx: ctx.restart("b"),
}


def test_a_bad_call_gets_one_error_and_stores_nothing(start, monkeypatch):
    monkeypatch.setattr(write_path, "MAX_CHILDREN", 2)
    monkeypatch.setattr(reads, "MAX_READS", 2)
    monkeypatch.setattr(reads, "MAX_LIST_ITEMS", 0)
    trial = start(lambda ctx, app: app.spec.note and BAD_CALLS[app.spec.note](ctx))
    trial.set_secret("s", "k", TOKEN)
    messages = {}
    for expected in BAD_CALLS:
        trial.clock.advance(1)
        apply(trial, note=expected)
        messages[expected] = ready(trial)
    assert [message for expected, message in messages.items() if expected not in message] == []
    assert trial.children("a") == {}


def test_omitted_children_count_towards_the_limit(start, monkeypatch):
    monkeypatch.setattr(changes, "MAX_CHILDREN", 1)
    trial = start(own={"template/t": {}})
    apply(trial, own={"template/u": {}})
    assert "would have more than 1 children" in ready(trial)
    apply(trial, own={"template/u": {}}, prune=["template"])
    assert list(trial.children("a")) == ["template/u"]


def test_an_async_reconcile_calls_the_same_methods():
    async def reconcile(ctx, _):
        await asyncio.gather(*(asyncio.to_thread(ctx.own, "template", name, {}) for name in "tu"))
        ctx.own("template", ctx.get("pool", "default").name, {})
        return ctx.settled()

    with Trial(resource_manager("app", spec=AppSpec)(reconcile)) as trial:
        apply(trial)
        assert list(trial.children("a")) == ["template/default", "template/t", "template/u"]


def test_a_trial_validates_a_shipped_kind_and_a_persons_manifest(start):
    trial = start(own={"pull-request/p": {}})
    assert ready(trial).startswith('ChildRefused: pull-request "p": spec.')
    with pytest.raises(Invalid, match=r"spec\.jobs"):
        put(trial, "bundle/b", {})


def test_a_trial_owns_a_kind_from_the_same_directory_without_reconciling_it(tmp_path):
    for kind in ("shelf", "book"):
        (tmp_path / f"{kind}.resource_manager.py").write_text(
            "from rmctl import Spec, resource_manager\n"
            "class Empty(Spec): ...\n"
            f"@resource_manager('{kind}', spec=Empty)\n"
            "def reconcile(ctx, _): return ctx.own('book', 'Dune #1', {}) and ctx.settled()\n"
        )
    with Trial(tmp_path / "shelf.resource_manager.py") as trial:
        apply(trial)
        assert trial.children("a")["book/Dune #1"].conditions == ()
        trial.set_ready("book/Dune #1", status={"pages": 412})
        trial.run()
        assert trial.get("a").ready
        assert trial.find("book/Dune #1").status["pages"] == 412


def test_a_trial_hides_the_ambient_server(monkeypatch, tmp_path):
    monkeypatch.setenv("RMCTL_SERVER", f"unix:{tmp_path}/s")
    with Trial(an_app()), pytest.raises(Error, match=r"name a test server with Trial\(\.\.\., server="):
        Client().job("x")
    assert os.environ["RMCTL_SERVER"] == f"unix:{tmp_path}/s"


def test_a_child_that_is_not_essential_stalls_its_owner_neither_by_failing_nor_by_changing_too_often(start):
    def body(ctx, _):
        ctx.own("bundle", "b", web(ctx.secret("release", "number") or "0"), essential=False)
        return saying(ctx, "all is well")

    trial = start(body)
    for number in "12345":
        trial.set_secret("release", "number", number)
        trial.set_ready("bundle/b", False, stalled=True)
        trial.run()
    assert (ready(trial), trial.find("bundle/b").spec) == ("Saw: all is well", web("4"))
    trial.run_for(60)
    assert trial.find("bundle/b").spec == web("5")


def declare_keys(trial, *keys, **spec):
    apply(trial, **{"own": {"secret/s": dict.fromkeys(keys, "1")}, "prune": ["secret"], **spec})


def stored_keys(trial):
    return list(trial._secrets.keys("default", "s"))


def test_only_a_prune_removes_the_keys_that_the_owner_wrote_and_omits(start):
    trial = start()
    declare_keys(trial, "user", "password", "edited")
    trial.set_secret("s", "edited", "mine")
    trial.set_secret("s", "added", "mine")
    put(trial, "bundle/b", web(secretEnvFrom="s"))
    declare_keys(trial, "user", prune=[])
    assert stored_keys(trial) == ["added", "edited", "password", "user"]
    declare_keys(trial, "user")
    assert stored_keys(trial) == ["added", "edited", "user"]
    apply(trial, prune=["secret"])
    assert stored_keys(trial) == ["added", "edited", "user"]


OLD_KEY = {"secretEnv": {"OLD": {"secret": "s", "key": "old"}}}


@pytest.mark.parametrize(
    ("ref", "spec", "unrelated"),
    [
        ("bundle/b", web(**OLD_KEY), web()),
        ("template/t", OLD_KEY, {}),
        ("app/other", {"own": {"template/u": {"env": {"secret": "s"}}}}, {}),
    ],
)
def test_a_key_is_pruned_only_once_no_resource_names_it(start, ref, spec, unrelated):
    trial = start(lambda ctx, app: app.metadata.key == "a" and follow_spec(ctx, app))
    declare_keys(trial, "new", "old")
    put(trial, ref, spec)
    declare_keys(trial, "new")
    assert stored_keys(trial) == ["new", "old"]
    assert f"ChildKept: the key old of secret/s is not pruned while it is used by {ref}" in trial.events("a")
    put(trial, ref, unrelated)
    trial.run_for(31)
    assert stored_keys(trial) == ["new"]


@pytest.mark.parametrize("history", ["volume first", "secret first", "unknown"])
def test_a_key_that_has_been_a_backups_password_is_never_pruned(start, history):
    backup = {"backup": {"to": "s3:https://s3.test/bucket", "secret": "s"}}
    trial = start()
    if history == "volume first":
        put(trial, "volume/v", backup)
    if history == "unknown":
        trial.set_secret("s", "user", "1")
    declare_keys(trial, "user", "password", "oldPassword", "accessKey", force=True)
    if history == "secret first":
        put(trial, "volume/v", backup)
    put(trial, "volume/v", {})
    declare_keys(trial, "user")
    assert stored_keys(trial) == ["oldPassword", "password", "user"]


def test_a_cause_is_masked_and_shortened(start):
    def body(ctx, _):
        ctx.cause(f"abc {ctx.secret('s', 'k')} \x1b" + "x" * 999)
        ctx.restart("missing")

    trial = start(body)
    trial.set_secret("s", "k", TOKEN)
    trial.run()
    assert ready(trial).startswith(f"ChildRefused: abc *** \\x1b{'x' * 91}…: bundle")


def test_an_owner_of_only_inessential_children_does_not_deny_them(start):
    trial = start(lambda ctx, _: ctx.own("template", "t", {}, essential=False))
    assert ready(trial) == "ChildrenReady: has no essential children"


def test_a_definitions_own_reason_stays_although_rmctl_has_the_same_word(start):
    waiting = [condition_false("Ready", "WaitingForBundle", "mine")]
    trial = start(lambda ctx, app: None if ctx.get("template", "t") else ctx.settled(conditions=waiting))
    put(trial, "template/t", {})
    trial.run()
    assert ready(trial) == "WaitingForBundle: mine"
