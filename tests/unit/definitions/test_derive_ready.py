"""With `derive_ready`, a child's status updates its owner's Ready, and anything else runs the definition."""

from __future__ import annotations

import copy
import dataclasses
import pickle
from contextlib import ExitStack
from pathlib import Path

import pytest

from rmctl import Object
from rmctl.controllers.definitions.server import derivations
from rmctl.controllers.definitions.server.definitions import DefinitionFile
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.db import meta
from rmctl.store.specs import last_reconcilers
from rmctl.testing import Trial
from tests.support.owners import an_app, web

OWNER = Ref("app", "one", "default")
CHILD = Ref("bundle", "a", "default")


class App:
    """An owner of the bundles `a` and `b`, after its first reconcile. `look` gets the context, the owner and `a`."""

    def __init__(self, stack, look=lambda ctx, app, child: None, **options):
        self.calls = 0

        def body(ctx, app):
            self.calls += 1
            child = ctx.own("bundle", "a", web())
            ctx.own("bundle", "b", web())
            return look(ctx, app, child)

        self.trial = stack.enter_context(Trial(an_app(body, **{"derive_ready": True, **options})))
        self.trial.apply("one", {})
        self.trial.run()

    def set_ready(self, name, **options):
        self.trial.set_ready(f"bundle/{name}", **options)
        self.trial.run()

    def conditions(self):
        with self.trial._store.read() as tx:
            stored = resources.get(tx, OWNER).status.conditions
        return [(each.type, each.status, each.reason, each.message) for each in stored]


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize(
    "result",
    [
        lambda ctx, *_: ctx.settled(),
        lambda ctx, *_: ctx.settled(conditions=[ctx.condition_true("Ready", "Mine", "is mine")]),
        lambda ctx, *_: ctx.settled(conditions=[ctx.condition_false("Ready", "Mine", "is not")]),
        lambda ctx, *_: ctx.own("secret", "s", {"key": "value"}),
        lambda ctx, *_: ctx.own("bundle", "c", web(), essential=False),
    ],
)
def test_the_derived_conditions_equal_those_of_a_reconcile(stack, result):
    derived, plain = App(stack, result), App(stack, result, derive_ready=False)
    calls = derived.calls, plain.calls
    for name, is_ready in (("a", True), ("b", True), ("a", False), ("a", True)):
        for app in (derived, plain):
            app.set_ready(name, ready=is_ready)
        assert derived.conditions() == plain.conditions()
    assert (derived.calls, plain.calls) == (calls[0], calls[1] + 4)


@pytest.mark.parametrize(
    "look",
    [
        lambda _ctx, _app, child: child.ready,
        lambda _ctx, _app, child: child.status,
        lambda _ctx, _app, child: repr(child),
        lambda _ctx, _app, child: vars(child),
        lambda _ctx, _app, child: dataclasses.asdict(child),
        lambda _ctx, _app, child: copy.copy(child),
        lambda _ctx, _app, child: pickle.dumps(child),
        lambda _ctx, app, _child: app.conditions,
        lambda ctx, _app, _child: ctx.get("bundle", "a"),
    ],
)
def test_a_definition_that_looked_at_a_status_runs_again(stack, look):
    app = App(stack, look)
    calls = app.calls
    app.set_ready("a")
    assert app.calls == calls + 1


def test_a_watched_child_is_an_ordinary_object(stack):
    seen = []
    App(stack, lambda _ctx, _app, child: seen.append(child))
    assert isinstance(seen[0], Object)
    assert seen[0] == Object(**vars(seen[0])) == copy.deepcopy(seen[0]) == dataclasses.replace(seen[0])


def test_a_look_at_labels_or_a_spec_matters_only_if_the_reconcile_changed_them(stack):
    def look(ctx, app, _child):
        child = ctx.own("bundle", "c", web(app.spec.note or "1"))
        return child.labels, child.spec

    app = App(stack, look)
    app.set_ready("a")
    assert app.calls == 1
    app.trial.apply("one", {"note": "2"})
    app.trial.run()
    app.set_ready("b")
    assert app.calls == 3


def edit_child(app, **change):
    app.trial._store.write(lambda tx: resources.replace(tx, resources.get(tx, CHILD), **change))


def restart(app):
    with app.trial._store.read() as tx:
        app.trial._reconciler._derivations.take(resources.get(tx, OWNER).uid)


def redefine(app):
    app.trial._runners.find = lambda _ref: DefinitionFile(Path("app.resource_manager.py"), "edited")


@pytest.mark.parametrize(
    "change",
    [
        lambda app: app.trial.wake("one"),
        lambda app: app.trial.apply("one", {"note": "new"}),
        lambda app: edit_child(app, document=web("2")),
        lambda app: edit_child(app, annotations={"by": "someone"}),
        restart,
        redefine,
    ],
)
@pytest.mark.parametrize("is_first", [True, False])
def test_any_other_cause_runs_the_definition_even_if_it_coincides_with_a_status(stack, change, is_first):
    app = App(stack)
    steps = [lambda: change(app), lambda: app.trial.set_ready("bundle/a")]
    for step in steps if is_first else reversed(steps):
        step()
    app.trial.run()
    assert app.calls == 2


def test_a_reconcile_on_another_server_runs_the_definition(stack):
    app = App(stack)
    store = app.trial._store
    store._writing.server = "this"
    app.set_ready("a")
    app.set_ready("b")
    assert app.calls == 2
    store.write(lambda tx: meta.put(tx, last_reconcilers.PREFIX + resources.get(tx, OWNER).uid, "other"))
    app.set_ready("a", ready=False)
    assert app.calls == 3


def test_a_derivation_neither_drops_nor_postpones_the_timer(stack):
    app = App(stack, lambda ctx, *_: ctx.requeue_after(60))
    app.trial.run_for(40)
    app.set_ready("a")
    app.trial.run_for(19)
    assert app.calls == 1
    app.trial.run_for(2)
    assert app.calls == 2


def test_a_status_that_arrives_during_a_derivation_is_derived_too(stack):
    app = App(stack)
    app.trial.set_ready("bundle/a")
    claim = app.trial._store.write(app.trial._claim)
    app.trial.set_ready("bundle/b")
    app.trial._reconciler.run(claim)
    app.trial.run()
    assert app.calls == 1
    assert app.conditions() == [("Ready", "True", "ChildrenReady", "2 of 2 children ready")]
    with app.trial._store.read() as tx:
        assert queue.find(tx, OWNER) is None


def test_an_owner_that_does_not_fit_in_the_cache_is_reconciled(stack, monkeypatch):
    monkeypatch.setattr(derivations, "MAX_TOTAL_SIZE", 2)
    app = App(stack)
    app.set_ready("a")
    assert app.calls == 2
