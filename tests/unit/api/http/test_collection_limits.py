"""Every collection in every request model is cheap to refuse, however large it is."""

from __future__ import annotations

import json
import sys
from functools import cache
from itertools import islice

import pytest
from pydantic import BaseModel, Field, ValidationError

from rmctl.api.http import app, messages
from rmctl.api.http.write_rules.validation import check_spec
from rmctl.resources import bounded_validation
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.model import Frozen
from rmctl.resources.registry import BUILT_IN, BY_NAME
from rmctl.resources.validation import Invalid, parse
from tests.support.builders import a_bundle, a_job_entry
from tests.support.model_samples import find_slots, is_model, repeated, samples
from tests.support.work import counted_calls

LARGE = bounded_validation.MAX_SMALL_VALUES + 1
MAX_CALLS = 2000
MAX_ERRORS_BUILT = 200
MAX_CALLS_PER_ITEM = 40
VALID_ITEMS = 1100


def request_models():
    """The kinds' specs, and every model that an API module has in scope beside `parse`."""
    models = {BY_NAME[kind].spec for kind in BUILT_IN}
    for name, module in list(sys.modules.items()):
        if name.startswith(app.__package__) and getattr(module, "parse", None) is parse:
            models |= {value for value in vars(module).values() if is_model(value) and value is not Frozen}
    return sorted((model for model in models if not model.__name__.endswith("Status")), key=lambda each: each.__name__)


@pytest.fixture(scope="module")
def fill():
    """Repeats a collection's only item until it is as large as a request can be."""

    @cache
    def keys(first):
        return [f"{first}{at}" for at in range(messages.MAX_BODY_BYTES // len(first))]

    @cache
    def from_text(text):
        sample, count = json.loads(text), messages.MAX_BODY_BYTES // len(text)
        if isinstance(sample, list):
            return sample * count
        ((key, value),) = sample.items()
        return dict.fromkeys(islice(keys(key), count), value)

    return lambda sample: from_text(json.dumps(sample))


def attempt(model, document):
    """Return the errors, rmctl's calls, and the errors that pydantic built, which take no Python calls."""
    errors, built = (), 0
    with counted_calls() as work:
        try:
            parse(model, document)
        except Invalid as invalid:
            errors = invalid.errors
            built = invalid.__context__.error_count() if isinstance(invalid.__context__, ValidationError) else 0
    return errors, work.calls, built


def is_within_limit(slot, errors):
    return not any(error.path == slot.path and "at most" in error.message for error in errors)


def overruns(model, slot, fill):
    def refuse(case, value):
        errors, calls, built = attempt(model, slot.embed(value))
        if calls > MAX_CALLS or built > MAX_ERRORS_BUILT:
            yield f"{slot.path} with {case}: {calls} calls, {built} errors"
        return errors

    if is_model(slot.annotation):
        yield from refuse("unknown fields", fill({"a10001": [[]]}))
        return
    options = samples(slot.annotation)
    assert options, f"{slot.path} accepts none of the samples"
    sample = next((each for each in options if is_accepted(model, slot, each)), options[0])
    errors = yield from refuse("invalid items", fill([[[]]] if isinstance(sample, list) else {"a10001": [[]]}))
    if not is_within_limit(slot, errors):
        errors = yield from refuse("valid items", fill(sample))
        assert not is_within_limit(slot, errors)
        return
    errors, calls, _ = attempt(model, slot.embed(repeated(sample, VALID_ITEMS)))
    if not is_within_limit(slot, errors):
        yield f"{slot.path} checks its limit after its items; declare it with max_length or SizeLimit"
    if calls > MAX_CALLS_PER_ITEM * VALID_ITEMS:
        yield f"{slot.path} has no limit, and takes {calls // VALID_ITEMS} calls per valid item"


def is_accepted(model, slot, value):
    try:
        parse(model, slot.embed(value))
    except Invalid as invalid:
        return not any(error.path.startswith(slot.path) for error in invalid.errors)
    return True


@pytest.mark.parametrize("model", request_models(), ids=lambda model: model.__name__)
def test_a_collection_that_fills_a_request_is_refused_in_a_bounded_number_of_calls(model, fill):
    attempt(model, {"unknown": [1] * LARGE})  # builds the validator and the schema
    assert [text for slot in find_slots(model, "spec") for text in overruns(model, slot, fill)] == []


def test_the_walk_finds_nested_collections_and_the_bodies_of_operations():
    paths = {slot.path for model in request_models() for slot in find_slots(model, model.__name__)}
    assert paths >= {"BundleSpec.jobs[0].container.ulimits", "BundleRestoreRequest.snapshots", "CancelQueued.tasks"}


def errors_of(*jobs):
    return [str(error) for error in attempt(BundleSpec, a_bundle(*jobs))[0]]


def test_only_a_large_document_reports_just_the_first_invalid_item():
    errors = [f"spec.jobs[0].command[{at}]: expected a string, got null" for at in (1, 2)]
    assert errors_of(a_job_entry(command=["a", None, None])) == errors
    assert errors_of(a_job_entry(command=["a", *[None] * LARGE])) == errors[:1]


@pytest.mark.parametrize(
    "jobs",
    [
        [a_job_entry(coLocateWith=["a"] * LARGE + [None] * LARGE)],
        [a_job_entry(f"j{at}", routes=[{"a": 1, "b": 1}] * 200) for at in range(64)],
    ],
    ids=["after many valid items", "spread over short lists"],
)
def test_errors_are_bounded_wherever_they_are(jobs):
    assert 0 < attempt(BundleSpec, a_bundle(*jobs))[2] <= MAX_ERRORS_BUILT


def test_a_large_valid_document_is_parsed_like_a_small_one():
    routes = [{"host": f"H{at}.example.com"} for at in range(200)]
    document = a_bundle(a_job_entry(command=["a"] * LARGE, routes=routes, files={"a": "text"}, env={"A": "b"}))
    parsed, expected = parse(BundleSpec, document), BundleSpec.model_validate(document)
    assert parsed == expected
    assert parsed.model_dump(exclude_unset=True) == expected.model_dump(exclude_unset=True)


def test_a_custom_model_keeps_its_defaults_and_its_sets():
    class Tree(BaseModel):
        type: dict[str, str] = {"type": "list"}
        tags: set[str] = Field(set(), max_length=1)
        default: list[Tree] = Field([], max_length=2)

    document = {"tags": ["a"] * LARGE, "default": [{"default": [{}]}]}
    assert parse(Tree, document) == Tree.model_validate(document)
    assert attempt(Tree, {"default": [{"default": [1] * LARGE}]})[2] == 1


@pytest.mark.parametrize("mode", ["Warn", "Ignore"])
def test_lenient_validation_of_a_large_document_reports_only_its_first_invalid_item(mode):
    spec = a_bundle(a_job_entry("a", unknown=1), a_job_entry("b", command=[None] * 10 * LARGE))
    check_spec("bundle", spec, mode)
    with counted_calls() as work:
        checked = check_spec("bundle", spec, mode)
    assert [error.path for error in checked.errors] == ["spec.jobs[1].command[0]"]
    assert work.calls <= MAX_CALLS
    assert check_spec("bundle", a_bundle(a_job_entry(unknown=[1] * LARGE)), mode).document == a_bundle(a_job_entry())
