"""A definition reads back exactly what it wrote, while readers and the store get no secret."""

from __future__ import annotations

import json
from itertools import count

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from rmctl import Spec, resource_manager, workflow
from rmctl.controllers.definitions.ipc.masking import SecretMask
from rmctl.controllers.definitions.ipc.sealer import Sealer
from rmctl.resources.canonical_json import canonical, fingerprint, size
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.workflow_run import RunRequest
from rmctl.resources.seals import map_strings, opened_size
from rmctl.resources.secret_forms import find_credentials, forms_of
from rmctl.store import effects, resources, workflow_runs
from rmctl.testing import SEALER, Trial

pytestmark = pytest.mark.req("T57", "S19")
TOKEN = "a-token-of-the-forge"
FOREIGN = Sealer(lambda text: fingerprint(["another key", text]))


class BoxSpec(Spec):
    text: str = ""


@pytest.fixture
def start():
    trials = []

    def start(body, value="postgres", **options):
        trial = Trial(resource_manager("box", spec=BoxSpec)(body), **options)
        trials.append(trial)
        trial.set_secret("db", "password", value)
        return trial

    yield start
    for trial in trials:
        trial.close()


def run(trial, key="a", text=""):
    trial.apply(key, {"text": text})
    trial.wake(key)
    trial.run()
    assert [event for event in trial.events(key) if event.startswith("ReconcileFailed")] == []


@st.composite
def secrets_and_statuses(draw):
    values = draw(
        st.lists(st.text(min_size=6, max_size=20) | st.sampled_from(["status", "sealed", "000000"]), max_size=3)
    )
    seal = SEALER.seal("someone else's")
    pieces = st.text(max_size=4) | st.sampled_from([*forms_of(values), "***", seal, seal[:30], FOREIGN.seal("other")])
    texts = st.lists(pieces, max_size=4).map("".join) | st.sampled_from(["spec", "state", "type", "job", "failed"])
    scalars = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | texts
    nested = st.recursive(scalars, lambda inner: st.lists(inner) | st.dictionaries(texts, inner), max_leaves=8)
    return values, draw(st.dictionaries(texts, nested, max_size=4))


@seed(1)
@settings(max_examples=200)
@given(secrets_and_statuses())
def test_any_status_makes_the_round_trip(case):
    values, status = case
    stored = SecretMask(SEALER, values).from_runner(canonical({"status": status}))["status"]
    restarted = SecretMask(Sealer(fingerprint))
    opened = json.loads(restarted.to_runner({"do": "reconcile", "resource": {"status": stored}}))["resource"]["status"]
    assert canonical(opened) == canonical(status)
    shown = []
    map_strings(stored, lambda text: shown.extend(SEALER.hide(text).split("***")) or text)
    assert [form for form in forms_of(values) if any(form in text for text in shown)] == []


def test_a_status_is_read_back_after_the_secret_has_changed_and_is_not_written_again(start):
    seen = []

    def body(ctx, box):
        ctx.secret("db", "password")
        seen.append(box.status)
        return ctx.settled({"path": "/srv/postgres-main", "postgres": 1}, finalizers=["postgres/backup"])

    trial = start(body)
    run(trial)
    before = trial.get("a").document
    trial.set_secret("db", "password", "something else")
    run(trial)
    assert seen[-1] == {"path": "/srv/postgres-main", "postgres": 1}
    assert trial.get("a").document == before
    assert (before["status"]["path"], before["status"]["***"]) == ("/srv/***-main", 1)
    assert trial.get("a").finalizers == ("postgres/backup",)


def test_only_credentials_and_failures_are_sealed_for_the_runners_next_resource():
    mask = SecretMask(SEALER)
    mask.add(["postgres", TOKEN])
    mask.to_runner({"do": "reconcile"})
    text = f"postgres {TOKEN}"
    shown = [
        map_strings(mask.from_runner(canonical(each)), SEALER.hide) for each in ({"status": [text]}, {"failed": text})
    ]
    assert shown == [{"status": ["postgres ***"]}, {"failed": "*** ***"}]


@pytest.mark.parametrize("text", [SEALER.seal(TOKEN), FOREIGN.seal(TOKEN)], ids=["copied", "look-alike"])
def test_a_seal_in_a_spec_is_never_opened_even_by_way_of_the_status(start, text):
    seen = []

    def body(ctx, box):
        seen.extend([box.spec.text, box.status.get("copy", text), ctx.get("box", "a").spec["text"]])
        return ctx.settled({"copy": box.spec.text})

    trial = start(body)
    run(trial, text=text)
    run(trial, text=text)
    assert set(seen) == {text}


def test_a_seal_in_a_jobs_output_is_never_opened():
    response = {"next": "done", "job": True, "result": {"output": SEALER.seal(TOKEN)}}
    assert json.loads(SecretMask(SEALER).to_runner(response)) == response


def test_a_seal_of_another_key_is_reported_and_survives(start):
    lost = FOREIGN.seal(TOKEN)
    trial = start(lambda ctx, box: ctx.settled({"id": box.status.get("id", lost)}))
    run(trial)
    run(trial)
    assert trial.get("a").status["id"] == lost
    assert any(event.startswith("SealKeyMissing") for event in trial.events("a"))


@pytest.mark.parametrize("reads", ["before", "in the callback", "from the second reconcile", "until the second"])
def test_an_effect_and_a_run_happen_once_whenever_the_secret_is_read(start, reads):
    calls, refs, numbers = [], [], count()
    key = "postgres" * 64  # the longest key

    def body(ctx, _box):
        is_first = next(numbers) == 0
        if reads in ("before", "until the second" if is_first else "from the second reconcile"):
            ctx.secret("db", "password")

        def apply():
            calls.append(reads == "in the callback" and ctx.secret("db", "password"))
            return "id-postgres"

        request = {"postgres": ["a postgres"]}
        ctx.workflows.ensure(key=key, workflow="ship", input=request)
        refs.append(
            ctx.effects.ensure(key=key, kind="postgres", request=request, observe=lambda: None, apply=apply).ref
        )
        return ctx.settled()

    trial = start(body)
    run(trial)
    trial.set_secret("db", "password", "something else")
    run(trial)
    assert (len(calls), len(trial.effects("a")), len(trial.runs("a")), set(refs)) == (1, 1, 1, {"id-postgres"})


def test_a_rotated_secret_is_the_same_request_but_another_key(start):
    def body(ctx, box):
        token = ctx.secret("db", "password")
        for key in ("once", f"for-{token}"):
            request = {"as": token, "text": box.spec.text}
            ctx.effects.ensure(key=key, kind="call", request=request, observe=lambda: None, apply=lambda: None)
        return ctx.settled()

    trial = start(body, TOKEN)
    run(trial)
    trial.set_secret("db", "password", TOKEN.upper())
    run(trial)
    assert sorted(effect.key for effect in trial.effects("a")) == ["for-***", "for-***", "once"]
    trial.apply("a", {"text": "changed"})
    trial.run()
    assert any("once is already recorded with a different" in event for event in trial.events("a"))


def test_a_key_that_an_earlier_release_has_masked_is_found(start):
    def body(ctx, box):
        if box.spec.text:
            token = ctx.secret("db", "password")
            request = {token: f"Bearer {token}"}
            ctx.effects.ensure(key=f"for-{token}", kind="call", request=request, observe=pytest.fail, apply=pytest.fail)
            ctx.workflows.ensure(key=f"for-{token}", workflow="ship", input=request)
        return ctx.settled({"text": box.spec.text})

    def store_masked(tx):
        box, request = resources.get(tx, Ref("box", "a", "default")), {"***": "Bearer ***"}
        effects.record_applied(tx, box, Effect("call", "for-***", effects.DEFINITION, request), tx.now)
        workflow_runs.ensure(tx, box, RunRequest("for-***", "ship", request))

    trial = start(body, TOKEN)
    run(trial)
    trial._store.write(store_masked)
    run(trial, text="go")
    assert (len(trial.effects("a")), len(trial.runs("a")), trial.get("a").status["text"]) == (1, 1, "go")


@pytest.mark.parametrize("recorded", ["on postgres", f"on {SEALER.seal('postgres')}", "on ***"])
def test_a_step_keeps_the_name_that_it_was_recorded_under(recorded):
    mask = SecretMask(SEALER, ["postgres"])
    mask.to_runner({"do": "workflow", "history": {"ended": [recorded]}})
    assert mask.from_runner(canonical({"ask": {"step": "begin", "name": "on postgres"}}))["ask"]["name"] == recorded


def test_a_trials_workflow_gets_its_input_and_replays_exactly(start):
    seen = []

    @workflow("ship")
    def ship(ctx, inputs):
        seen.append(ctx.step("on postgres", lambda: {inputs["url"]: inputs["url"].encode()}))
        ctx.job("postgres", {"image": "postgres:17"})
        return inputs["url"]

    def body(ctx, _box):
        url = f"db://{ctx.secret('db', 'password')}"
        seen.append(ctx.workflows.ensure(key="k", workflow="ship", input={"url": url}).result)
        return ctx.settled()

    trial = start(body, workflows=[ship])
    run(trial)
    assert trial.jobs("a")["postgres"].spec["jobs"][0]["image"] == "postgres:17"
    trial.finish_job("a", "postgres")
    trial.run()
    assert list(filter(None, seen)) == [{"db://postgres": b"db://postgres"}] * 2 + ["db://postgres"]
    assert trial.runs("a")[0].result == "db://***"


def test_a_credential_from_the_status_cannot_enter_a_manifest(start):
    def body(ctx, box):
        if box.spec.text:
            ctx.own("template", "t", {"env": {"TOKEN": box.status["token"]}})
        return ctx.settled({"token": ctx.secret("db", "password")})

    trial = start(body, TOKEN)
    run(trial)
    trial.apply("a", {"text": "go"})
    trial.run()
    assert trial.children("a") == {}
    assert any("the manifest contains a secret's value" in event for event in trial.events("a"))


def test_size_limits_apply_to_the_opened_text(start):
    status = {"text": "postgres " * 2000 + "x" * 1_000_000}

    def body(ctx, _box):
        ctx.event("Told", ctx.secret("db", "password") * 2000)
        ctx.workflows.ensure(key="k", workflow="ship", input=status)
        return ctx.settled(status)

    trial = start(body)
    run(trial)
    assert trial.get("a").status["text"] == status["text"].replace("postgres", "***")
    assert opened_size(canonical(SecretMask(SEALER, ["postgres"]).from_runner(canonical({"status": status})))) == size(
        {"status": status}
    )


def test_a_truncated_seal_is_masked():
    cut = f"at {SEALER.seal(TOKEN)}"[:-8] + "…"
    assert (SEALER.hide(cut), SEALER.open(cut)) == ("at ***…", "at ***…")


def test_a_long_line_of_a_key_is_a_credential():
    key = "BEGIN KEY\n  MIIEvQIBADANBgkqhkiG9w0B\nEND KEY\n"
    assert find_credentials({"a": "x=MIIEvQIBADANBgkqhkiG9w0B BEGIN KEY"}, [key]) == {"MIIEvQIBADANBgkqhkiG9w0B"}
