"""Reconciling custom definitions against the real queue and store, with a manual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pydantic import field_validator

from rmctl import (
    KEEP,
    Applied,
    Deferred,
    Rejected,
    Result,
    Spec,
    Status,
    Unknown,
    condition_false,
    condition_true,
    condition_unknown,
    resource_manager,
)
from rmctl.controllers.definitions.files.loading import InvalidDefinition
from rmctl.controllers.definitions.sdk.effects import EndReconcile
from rmctl.controllers.definitions.server.definitions import DefinitionFile
from rmctl.controllers.definitions.server.reconciler import DefinitionReconciler
from rmctl.resources.names import Ref
from rmctl.testing import Invalid, ThreadRunners, Trial


class GadgetSpec(Spec):
    size: int = 1


class GadgetStatus(Status):
    seen: int = 0
    colour: str | None = None
    reading: Any = None


def gadget(reconcile: Callable[..., Any], **more: Any) -> Trial:
    definition = resource_manager("gadget", spec=GadgetSpec, status=GadgetStatus, **more)(reconcile)
    trial = Trial(definition)
    trial.apply("g", {"size": 1})
    return trial


def returning(*results: Any) -> Callable[..., Any]:
    """A reconcile function that returns each result in turn, and then repeats the last."""
    left = list(results)

    def reconcile(ctx: Any, resource: Any) -> Any:
        result = left.pop(0) if len(left) > 1 else left[0]
        return result(ctx, resource) if callable(result) else result

    return reconcile


@pytest.mark.req("T54", "CC5")
def test_sync_and_async_reconciles_behave_the_same() -> None:
    def plain(ctx: Any, resource: Any) -> Result:
        ctx.event("Looked", f"size {resource.spec.size}")
        effect = ctx.effects.ensure(key="k", kind="make", request={}, observe=lambda: None, apply=lambda: "ref-1")
        return ctx.settled(GadgetStatus(seen=resource.spec.size), conditions=[ctx.condition_true("Ready", effect.ref)])

    async def asynchronous(ctx: Any, resource: Any) -> Result:
        async def apply() -> str:
            await asyncio.sleep(0)
            return "ref-1"

        ctx.event("Looked", f"size {resource.spec.size}")
        effect = await ctx.effects.ensure(key="k", kind="make", request={}, observe=lambda: None, apply=apply)
        return ctx.settled(GadgetStatus(seen=resource.spec.size), conditions=[ctx.condition_true("Ready", effect.ref)])

    for reconcile in (plain, asynchronous):
        with gadget(reconcile) as trial:
            assert trial.run() == 2
            stored = trial.get("g")
            assert stored is not None
            assert (stored.ready, stored.status["seen"], stored.condition("Ready")) == (True, 1, "True/ref-1")
            event_types = [event.partition(":")[0] for event in trial.events("g")]
            assert event_types == ["Looked", "EffectApplied", "EffectPending", "ResourceCreated"]


FORGETFUL = """
import asyncio
from rmctl import Spec, condition_true, resource_manager

def wanted(name="k"):
    return {"key": name, "kind": "make", "request": {}, "observe": lambda: None, "apply": lambda: name}

@resource_manager("gadget", spec=Spec)
async def reconcile(ctx, resource):
    BODY
    return ctx.settled(conditions=[condition_true("Ready", "Made")])
"""
EFFECT = "ctx.effects.ensure for k was not awaited (gadget.resource_manager.py:10): add await before the call"


@pytest.mark.req("T54")
@pytest.mark.parametrize(
    ("body", "why"),
    [
        ("ctx.effects.ensure(**wanted())", EFFECT),
        ("ctx.effects.ensure(**wanted()).ref", f"{EFFECT}; AttributeError: 'coroutine' object has no attribute 'ref'"),
        ("await ctx.effects.ensure(**wanted('j')); ctx.effects.ensure(**wanted())", EFFECT),
        ("task = asyncio.create_task(ctx.effects.ensure(**wanted())); await asyncio.sleep(0)", EFFECT),
        ("ctx.workflows.ensure(key='w', workflow='build', input={})", "ctx.workflows.ensure for w was not awaited"),
    ],
    ids=["forgotten", "used", "the second one", "a task nobody awaits", "a workflow"],
)
def test_missing_await_fails_the_reconcile_and_reports_the_line(tmp_path: Path, body: str, why: str) -> None:
    path = tmp_path / "gadget.resource_manager.py"
    path.write_text(FORGETFUL.replace("BODY", body))
    with Trial(path) as trial:
        trial.apply("g", {})
        assert f"ReconcileFailed: NotAwaited: {why}" in failure_event(trial)


def test_context_cannot_be_used_after_its_reconcile_ends() -> None:
    """The stale context is used while the next reconcile is running."""
    contexts: list[Any] = []

    def reconcile(ctx: Any, _resource: Any) -> Result:
        contexts.append(ctx)
        if len(contexts) > 1:
            with pytest.raises(EndReconcile):
                ensured(contexts[0])
            with pytest.raises(EndReconcile):
                contexts[0].workflows.ensure(key="w", workflow="build", input={})
        return ctx.settled({"seen": len(contexts)})

    with gadget(reconcile) as trial:
        trial.run()
        trial.apply("other", {"size": 1})
        trial.run()
        stored = trial.get("other")
        assert stored is not None
        assert (stored.status["seen"], trial.effects("other"), trial.runs("other")) == (2, (), ())


def test_effects_can_be_awaited_with_gather() -> None:
    async def reconcile(ctx: Any, _resource: Any) -> Result:
        await asyncio.gather(*(ensured(ctx, key=key) for key in "abc"))
        return ctx.settled({"seen": 3})

    with gadget(reconcile) as trial:
        trial.run()
        assert [effect.state for effect in trial.effects("g")] == ["applied"] * 3
        assert trial.get("g").status["seen"] == 3


@pytest.mark.req("T54", "CC5")
def test_requeue_requeue_after_and_settled() -> None:
    times: list[float] = []

    def reconcile(ctx: Any, _resource: Any) -> Result:
        times.append(ctx.clock.now())
        return [ctx.requeue(), ctx.requeue_after(30), ctx.settled()][len(times) - 1]

    with gadget(reconcile) as trial:
        began = trial.clock.time
        assert (trial.run(), trial.run_for(100)) == (2, 1)
        assert times == [began, began, began + 30]
        assert trial.run_for(10_000) == 0


@pytest.mark.req("CC5")
def test_helpers_build_conditions_and_reject_a_negative_delay() -> None:
    conditions = [
        condition_true("A", "Yes", "m"),
        condition_false("A", "No"),
        condition_unknown("A", "Maybe"),
    ]
    assert [(condition.status, condition.reason, condition.message) for condition in conditions] == [
        ("True", "Yes", "m"), ("False", "No", ""), ("Unknown", "Maybe", ""),
    ]  # fmt: skip
    with gadget(lambda ctx, _: ctx.requeue_after(-1)) as trial:
        trial.run()
        assert "requeue_after: expected seconds >= 0, got -1" in trial.events("g")[0]


@pytest.mark.req("T9", "CC2")
def test_omitted_status_is_kept_and_none_clears_it() -> None:
    results = [lambda ctx, _: ctx.requeue({"seen": 3, "colour": "red"}), lambda ctx, _: ctx.settled(KEEP)]
    with gadget(returning(*results)) as trial:
        trial.run()
        stored = trial.get("g")
        assert stored is not None
        assert (stored.status["seen"], stored.status["colour"]) == (3, "red")
    emptied = [lambda ctx, _: ctx.requeue({"seen": 3}), lambda ctx, _: ctx.settled(None)]
    with gadget(returning(*emptied)) as trial:
        trial.run()
        stored = trial.get("g")
        assert stored is not None
        assert sorted(stored.status) == ["conditions", "observedGeneration"]


@pytest.mark.req("CC1", "T8")
def test_conditions_merge_by_type_and_go_stale_with_a_new_generation() -> None:
    results = [
        lambda ctx, _: ctx.settled(conditions=[condition_true("Ready", "Fine"), condition_true("Warm", "Yes")]),
        lambda ctx, _: ctx.settled(conditions=[condition_false("Ready", "Cold")]),
        lambda ctx, _: ctx.settled(),
    ]
    with gadget(returning(*results)) as trial:
        trial.run()
        trial.wake("g")
        trial.run()
        stored = trial.get("g")
        assert stored is not None
        assert (stored.condition("Ready"), stored.condition("Warm")) == ("False/Cold", "True/Yes")
        trial.apply("g", {"size": 2})
        trial.run()
        stored = trial.get("g")
        assert stored is not None
        assert (stored.condition("Ready"), stored.condition("Warm")) == ("Unknown/NotReported", "Unknown/NotReported")


@pytest.mark.req("T23", "CC5")
@pytest.mark.parametrize(
    ("returned", "why"),
    [
        (None, "reconcile returned nothing"),
        ("settled", "reconcile returned str"),
        (Result(status={"seen": "many"}), "seen"),
        (Result(status=3), "status: expected the definition's model or a mapping, got int"),
        (Result(status={"reading": float("nan")}), "status: Out of range float values are not JSON compliant"),
        (Result(conditions=(condition_true("A", "x"), condition_true("A", "y"))), "duplicate type"),
        (Result(conditions=(condition_true("", "x"),)), "must match"),
        (Result(conditions=(condition_true("A", ""),)), "missing type or reason"),
        (
            Result(conditions=(condition_true("A", "a b"),)),
            'condition A: the reason "a b" must be one word in PascalCase',
        ),
        (Result(finalizers=("a b",)), "must match"),
        (Result(finalizers=("a", "a")), "the same finalizer appears twice"),
        (Result(after=float("nan")), "JSON"),
        (lambda _ctx, _resource: 1 / 0, "ZeroDivisionError: division by zero"),
    ],
    ids=[
        "none",
        "text",
        "status",
        "number",
        "not a number",
        "twice",
        "empty type",
        "no reason",
        "reason",
        "finalizer",
        "twins",
        "nan",
        "raises",
    ],
)
def test_invalid_result_backs_off_and_writes_nothing(returned: Any, why: str) -> None:
    with gadget(returning(returned)) as trial:
        assert trial.run() == 1
        stored = trial.get("g")
        assert stored is not None
        assert (stored.condition("Ready"), stored.status["seen"]) == ("False/ReconcileFailed", 0)
        assert trial.events("g")[0].startswith("ReconcileFailed: ")
        assert why in trial.events("g")[0]
        assert trial.run() == 0
        assert trial.run_for(1.2) == 1


def test_failing_reconcile_clears_the_unusable_condition() -> None:
    unusable = Result(conditions=(condition_true("Stalled", "DefinitionUnusable", "line 3: no"),))
    with gadget(returning(unusable, lambda *_: 1 / 0)) as trial:
        trial.run()
        trial.wake("g")
        trial.run_for(10)
        stored = trial.get("g")
        assert stored is not None
        assert [stored.condition(type_) for type_ in ("Ready", "Stalled")] == ["False/ReconcileFailed", ""]


def failure_event(trial: Trial) -> str:
    """Run one reconcile that must fail, and return the newest event."""
    trial.run()
    stored = trial.get("g")
    assert stored is not None
    assert stored.condition("Ready") == "False/ReconcileFailed"
    return trial.events("g")[0]


@pytest.mark.req("T23", "CC5")
@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        (lambda ctx: ctx.settled(finalizers="abc"), "TypeError: finalizers: expected a list of strings"),
        (
            lambda ctx: ctx.settled(conditions=["Ready"]),
            "conditions: expected a list of condition_true",
        ),
        (lambda ctx: ctx.settled(conditions=condition_true("A", "x")), "TypeError: conditions: expected a list"),
        (lambda ctx: ctx.requeue_after("soon"), "requeue_after: expected seconds >= 0, got soon"),
        (lambda ctx: ctx.event("not a type", "x"), "ValueError: event: the type must match"),
        (lambda ctx: ctx.event("Fine", {"a": 1}), "TypeError: event: message must be a string"),
        (lambda ctx: ensured(ctx, key=5), "TypeError: effect key: expected a string, got int"),
        (lambda ctx: ensured(ctx, kind=None), "TypeError: kind: expected a string, got NoneType"),
        (lambda ctx: ensured(ctx, request=[1]), "TypeError: effects.ensure: request: expected a dict, got list"),
        (lambda ctx: ensured(ctx, request={"a": object()}), "ValueError: Object of type object is not JSON"),
        (lambda ctx: ensured(ctx, key="x" * 513), "EffectMismatch: key: expected 1 to 512 characters"),
        (
            lambda ctx: ctx.workflows.ensure(key="k", workflow=3, input={}),
            "workflow: expected a string, got int",
        ),
    ],
)
def test_invalid_context_call_fails_the_reconcile_and_reports_what_was_expected(
    wrong: Callable[[Any], Any], why: str
) -> None:
    with gadget(lambda ctx, _: wrong(ctx)) as trial:
        assert why in failure_event(trial)
        assert trial.effects("g") == ()


def ensured(ctx: Any, **overrides: Any) -> Any:
    arguments = {"key": "k", "kind": "make", "request": {}, **overrides}
    return ctx.effects.ensure(**arguments, observe=lambda: None, apply=lambda: "x")


@pytest.mark.req("T53")
@pytest.mark.parametrize(
    ("watch", "why"),
    [
        (lambda _: "/etc/hosts", "watch returned str: expected a list of paths"),
        (lambda _: [str(n) for n in range(101)], "watch returned 101 paths: the limit is 100"),
        (lambda _: 1 / 0, "ZeroDivisionError"),
    ],
    ids=["text", "many", "raises"],
)
def test_invalid_watch_fails_the_reconcile(watch: Any, why: str) -> None:
    with gadget(lambda ctx, _: ctx.settled(), watch=watch) as trial:
        assert why in failure_event(trial)


def test_validation_error_is_reported_on_one_line() -> None:
    with gadget(lambda ctx, _: ctx.settled({"seen": "no", "shade": 1})) as trial:
        event = failure_event(trial)
        assert event.startswith("ReconcileFailed: GadgetStatus: seen: Input should be a valid integer")
        assert event.endswith("(and 1 more)")
        assert "\n" not in event


@pytest.mark.req("T57")
def test_long_condition_message_is_truncated() -> None:
    with gadget(lambda ctx, _: ctx.settled(conditions=[condition_true("Ready", "Fine", "m" * 100_000)])) as trial:
        trial.run()
        stored = trial.get("g")
        assert stored is not None
        assert [len(condition.message) for condition in stored.conditions] == [8193]


@pytest.mark.req("T23")
def test_status_larger_than_a_mebibyte_fails_the_reconcile() -> None:
    with gadget(lambda ctx, _: ctx.settled({"colour": "x" * 1_048_576})) as trial:
        trial.run()
        assert "status exceeds the limit of 1048576 bytes" in trial.events("g")[0]


@pytest.mark.req("CF6", "T39")
def test_each_reconcile_applies_one_effect() -> None:
    applied: list[str] = []
    reconciles: list[int] = []

    def reconcile(ctx: Any, _resource: Any) -> Result:
        reconciles.append(len(applied))
        for key in ("a", "b", "c"):
            ctx.effects.ensure(
                key=key, kind="make", request={}, observe=lambda: None, apply=lambda key=key: applied.append(key)
            )
        return ctx.settled(conditions=[condition_true("Ready", "Made")])

    with gadget(reconcile) as trial:
        trial.run()
        assert applied == ["a", "b", "c"]
        assert reconciles == [0, 1, 2, 3]
        assert [effect.state for effect in trial.effects("g")] == ["applied"] * 3


@pytest.mark.req("CF1", "CF3", "T33")
def test_effect_is_recovered_not_repeated_after_a_crash() -> None:
    world: list[str] = []

    def reconcile(ctx: Any, resource: Any) -> Result:
        key = f"make:{resource.metadata.generation}"
        ctx.effects.ensure(
            key=key,
            kind="make",
            request={"size": resource.spec.size},
            observe=lambda: world[0] if world else None,
            apply=lambda: world.append("thing") or "thing",
        )
        return ctx.settled()

    with gadget(reconcile) as trial:
        with trial.crash_after("make:1"):
            trial.run()
        assert [(effect.state, effect.attempts) for effect in trial.effects("g")] == [("pending", 1)]
        trial.run_for(5)
        assert world == ["thing"]
        assert [(effect.state, effect.external_ref) for effect in trial.effects("g")] == [("applied", "thing")]
        assert trial.events("g")[0] == "EffectRecovered: make make:1: already applied as thing"


def test_trial_reports_unknown_effect_and_run_keys() -> None:
    with gadget(lambda ctx, _: ensured(ctx) and ctx.settled()) as trial:
        with (
            pytest.raises(AssertionError, match="no crash was simulated: effect make was never applied"),
            trial.crash_after("make"),
        ):
            trial.run()
        with pytest.raises(ValueError, match="g has no run with key build; available keys: none"):
            trial.finish("g", "build")


@pytest.mark.req("CF3", "T34")
def test_effect_that_fails_before_taking_place_is_applied_once() -> None:
    world: list[str] = []
    dies = [True]

    def apply() -> str:
        if dies.pop() if dies else False:
            raise ConnectionError("the network is down")
        world.append("thing")
        return "thing"

    def reconcile(ctx: Any, _resource: Any) -> Result:
        effect = ctx.effects.ensure(
            key="k", kind="make", request={}, observe=lambda: world[0] if world else None, apply=apply
        )
        return ctx.settled({"colour": effect.state})

    with gadget(reconcile) as trial:
        trial.run_for(5)
        assert world == ["thing"]
        stored = trial.get("g")
        assert stored is not None
        assert stored.status["colour"] == "applied"
        assert [effect.attempts for effect in trial.effects("g")] == [2]
        assert "EffectIndeterminate: make k: ConnectionError: the network is down" in trial.events("g")


@pytest.mark.req("CF5", "T34")
def test_observe_error_keeps_the_record_and_fails_the_reconcile() -> None:
    def observe() -> None:
        raise TimeoutError("no response")

    def reconcile(ctx: Any, _resource: Any) -> Result:
        ctx.effects.ensure(key="k", kind="make", request={}, observe=observe, apply=lambda: Unknown("who knows"))
        return ctx.settled()

    with gadget(reconcile) as trial:
        trial.run_for(5)
        assert [effect.state for effect in trial.effects("g")] == ["indeterminate"]
        kinds = [event.partition(":")[0] for event in trial.events("g")]
        assert kinds[:3] == ["ReconcileFailed", "EffectObserveFailed", "EffectIndeterminate"]


@pytest.mark.parametrize(
    ("seen", "why"),
    [
        (lambda: {}["id"], "KeyError: 'id'"),
        (lambda: 42, "TypeError: observe returned int: expected Applied, Absent, Unknown, a string or None"),
    ],
    ids=["raises", "wrong type"],
)
def test_unobservable_effect_is_reported_in_the_ready_condition(seen: Callable[[], Any], why: str) -> None:
    def reconcile(ctx: Any, _resource: Any) -> Result:
        ctx.effects.ensure(key="k", kind="make", request={}, observe=seen, apply=lambda: Unknown("lost"))
        return ctx.settled()

    with gadget(reconcile) as trial:
        trial.run_for(60)
        resource = trial.get("g")
        assert resource is not None
        assert (resource.condition("Ready"), resource.conditions[0].message) == (
            "False/EffectUnknown",
            f"make k: observe failed: {why}",
        )


@pytest.mark.req("T35", "T39")
@pytest.mark.parametrize(
    ("answers", "reason", "message", "times"),
    [
        ("raises", "False/EffectUnknown", "make k: ConnectionError: refused", [0, 0, 2]),
        (Unknown("line cut"), "False/EffectUnknown", "make k: line cut", [0, 0, 2]),
        (Deferred("throttled", 20.0), "False/EffectDeferred", "make k: throttled", [0, 20, 40]),
    ],
    ids=["raises", "unknown", "deferred"],
)
def test_unfinished_effect_ends_the_reconcile_and_the_resource_is_not_ready(
    answers: Any, reason: str, message: str, times: list[float]
) -> None:
    calls: list[float] = []

    def reconcile(ctx: Any, _resource: Any) -> Result:
        def apply() -> Any:
            calls.append(ctx.clock.now())
            if answers == "raises":
                raise ConnectionError("refused")
            return answers

        ctx.effects.ensure(key="k", kind="make", request={}, observe=lambda: None, apply=apply)
        return ctx.settled(conditions=[condition_true("Ready", "Made")])

    with gadget(reconcile) as trial:
        began = trial.clock.time
        trial.run()
        stored = trial.get("g")
        assert stored is not None
        assert (stored.ready, stored.condition("Ready")) == (False, reason)
        assert message in [condition.message for condition in stored.conditions]
        trial.wake("g")
        trial.run_for(times[-1])
        assert calls == [began + at for at in times]


@pytest.mark.req("T35", "CF4")
def test_deferred_effect_is_retried_and_a_rejected_one_is_final() -> None:
    results = [Deferred("throttled", 20.0), Rejected("not allowed", "forbidden"), Applied("never")]
    calls: list[float] = []

    def reconcile(ctx: Any, _resource: Any) -> Result:
        def apply() -> Any:
            calls.append(ctx.clock.now())
            return results[len(calls) - 1]

        effect = ctx.effects.ensure(key="k", kind="make", request={}, observe=lambda: None, apply=apply)
        return ctx.settled({"colour": f"{effect.state} {effect.error}"})

    with gadget(reconcile) as trial:
        began = trial.clock.time
        trial.run()
        assert [(effect.state, effect.error) for effect in trial.effects("g")] == [("pending", "throttled")]
        trial.run_for(60)
        assert calls == [began, began + 20]
        stored = trial.get("g")
        assert stored is not None
        assert stored.status["colour"] == "rejected not allowed"
        trial.wake("g")
        trial.run()
        assert len(calls) == 2


@pytest.mark.req("T31")
@pytest.mark.parametrize(
    ("first", "second"),
    [({"request": {"n": 1}}, {"request": {"n": 2}}), ({"kind": "make"}, {"kind": "break"})],
    ids=["request", "kind"],
)
def test_reusing_a_key_for_a_different_effect_fails_the_reconcile(
    first: dict[str, Any], second: dict[str, Any]
) -> None:
    def reconcile(ctx: Any, resource: Any) -> Result:
        arguments = first if resource.metadata.generation == 1 else second
        ctx.effects.ensure(**{"key": "k", "kind": "make", "request": {}, **arguments}, observe=None, apply=lambda: "x")
        return ctx.settled()

    with gadget(reconcile) as trial:
        trial.run()
        trial.apply("g", {"size": 2})
        trial.run()
        assert trial.events("g")[0].startswith("ReconcileFailed: EffectMismatch: ")
        assert len(trial.effects("g")) == 1


@pytest.mark.req("CM10", "T11")
def test_a_finalizer_keeps_the_resource_until_its_definition_has_cleaned_up() -> None:
    world = ["thing"]

    def reconcile(ctx: Any, resource: Any) -> Result:
        if not resource.deleting:
            return ctx.settled(finalizers=["example/thing"])
        if world:
            world.clear()
            return ctx.requeue_after(5)
        return ctx.settled(finalizers=["example/late"])

    with gadget(reconcile) as trial:
        trial.run()
        trial.delete("g")
        trial.delete("g")
        assert trial.run() == 1
        stored = trial.get("g")
        assert stored is not None
        assert (stored.finalizers, world) == (("example/thing",), [])
        assert trial.run_for(5) == 1
        assert trial.get("g") is None


@pytest.mark.req("T11", "T34")
def test_orphaned_effect_blocks_deletion_and_the_message_suggests_a_remedy() -> None:
    def reconcile(ctx: Any, resource: Any) -> Result:
        if not resource.deleting:
            ctx.effects.ensure(
                key="a deed", kind="do", request={}, observe=lambda: Unknown("?"), apply=lambda: Unknown("line cut")
            )
        return ctx.settled()

    with gadget(reconcile) as trial:
        trial.run(2)
        trial.delete("g")
        trial.run(2)
        stored = trial.get("g")
        assert stored is not None
        assert (stored.condition("Ready"), stored.condition("Stalled")) == ("False/Deleting", "True/EffectUnknown")
        (effect,) = trial.effects("g")
        message = next(condition.message for condition in stored.conditions if condition.type == "Ready")
        assert f"rmctl effects resolve '{effect.id}' --adopt REF" in message
        assert "rmctl delete gadget/g --force" in message


@pytest.mark.req("T48")
def test_definitions_model_validates_the_spec_and_sets_the_initial_status() -> None:
    def first(spec: GadgetSpec) -> dict[str, int]:
        return {"seen": spec.size * 10}

    definition = resource_manager("gadget", spec=GadgetSpec, status=GadgetStatus, initial_status=first)(
        lambda ctx, _: ctx.settled()
    )
    with Trial(definition) as trial:
        with pytest.raises(Invalid) as refused:
            trial.apply("g", {"size": "large", "sise": 1})
        assert sorted(map(str, refused.value.errors)) == [
            'spec.size: expected an integer, got string "large"; use a plain number',
            "unknown field spec.sise (did you mean size?)",
        ]
        assert trial.get("g") is None
        trial.apply("g", {"size": 4})
        stored = trial.get("g")
        assert stored is not None
        assert stored.status["seen"] == 40


def test_validator_exception_is_blamed_on_the_spec_not_the_initial_status() -> None:
    class Fragile(Spec):
        @field_validator("size", check_fields=False)
        @classmethod
        def judged(cls, value: int) -> int:
            return {1: value}[value]

        size: int = 1

    definition = resource_manager("gadget", spec=Fragile)(returning(Result()))
    with Trial(definition) as trial, pytest.raises(Invalid, match=r"spec: the spec model raised KeyError: 2"):
        trial.apply("g", {"size": 2})


class ConcurrentlySavedRunners(ThreadRunners):
    """Simulates a file that changes between being hashed and being loaded for the first reconcile."""

    digest = "old"

    def find(self, ref: Ref) -> DefinitionFile:
        return DefinitionFile(super().find(ref).path, self.digest)

    def acquire(self, path: Path, digest: str, project: str) -> Any:
        self.digest = "new"
        if digest == "old":
            raise InvalidDefinition("changed since it was hashed")
        return super().acquire(path, digest, project)


def test_file_saved_during_a_reconcile_is_not_reported_as_unusable() -> None:
    with gadget(returning(Result(conditions=(condition_true("Ready", "Fine"),)))) as trial:
        runners = ConcurrentlySavedRunners(trial.definition, trial.clock)
        reconciler = DefinitionReconciler(trial._store, trial.clock, runners, runners, write_path=trial._write_path)
        (claim,) = trial._store.write(lambda tx: reconciler.claim_keys(tx, 1))
        reconciler.run(claim)
        stored = trial.get("g")
        assert stored is not None
        assert stored.condition("Ready") == "True/Fine"


def test_too_many_conditions_fail_the_reconcile() -> None:
    many = Result(conditions=tuple(condition_true(f"C{number}", "Fine") for number in range(101)))
    with gadget(returning(many)) as trial:
        assert failure_event(trial) == "ReconcileFailed: too many conditions: the limit is 100"


@pytest.mark.parametrize("name", ["observedGeneration", "conditions", "workflowRun"])
def test_reserved_field_in_the_initial_status_is_rejected(name: str) -> None:
    definition = resource_manager("gadget", spec=GadgetSpec, initial_status=lambda _: {name: 9})(returning(Result()))
    with Trial(definition) as trial, pytest.raises(Invalid, match=f"status.{name} is reserved: the runtime sets it"):
        trial.apply("g", {})


def test_reserved_status_field_is_rejected() -> None:
    definition = resource_manager("gadget", spec=GadgetSpec)(lambda ctx, _: ctx.settled({"conditions": []}))
    with Trial(definition) as trial:
        trial.apply("g", {})
        trial.run()
        assert "status.conditions is reserved: the runtime sets it" in trial.events("g")[0]
