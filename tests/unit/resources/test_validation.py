"""Validation errors name the offending field and the allowed values."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from pydantic import model_validator

from rmctl.resources.kind import Kind
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import NO_CONTAINER, NO_SCHEDULE, NO_USER
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.names import LABEL_RULE
from rmctl.resources.registry import KINDS
from rmctl.resources.resource import Spec
from rmctl.resources.validation import FieldError, Invalid, parse

JOB: dict[Any, Any] = {
    "jobName": "web",
    "command": ["true"],
    "requirements": {"requiredCapacity": 1, "onRuntimeFailure": "drop"},
}


@pytest.mark.parametrize(
    ("job", "path"),
    [({**JOB, "env": {8080: "port"}}, "spec.jobs[0].env"), ({**JOB, 8080: "port"}, "spec.jobs[0]")],
    ids=["in a map", "in an object"],
)
def test_keys_that_are_not_strings_are_reported_at_their_object(job: dict[Any, Any], path: str) -> None:
    with pytest.raises(Invalid) as caught:
        parse(BundleSpec, {"pool": "local", "jobs": [job]})
    assert caught.value.errors == (FieldError(path, "keys must be strings"),)


def test_an_invalid_item_does_not_make_its_list_too_short() -> None:
    with pytest.raises(Invalid) as caught:
        parse(BundleSpec, {"pool": "local", "jobs": [{**JOB, "command": "true"}]})
    assert [error.path for error in caught.value.errors] == ["spec.jobs[0].command"]


def errors(**fields: Any) -> list[str]:
    """Returns the validation errors for a bundle whose job has these extra fields."""
    with pytest.raises(Invalid) as caught:
        parse(BundleSpec, {"pool": "local", "jobs": [{**JOB, **fields}]})
    return [str(error) for error in caught.value.errors]


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("WorkingDir", "workingDir"),
        ("working-dir", "workingDir"),
        ("ENV", "env"),
        ("_env", "env"),
        ("int", None),
        ("ports", "requirements.requiredHostPorts"),
        ("entrypoint", "container.entrypoint"),
    ],
)
def test_an_unknown_field_is_reported_verbatim(name: str, meant: str | None) -> None:
    guess = f" (did you mean {meant}?)" if meant else ""
    assert errors(**{name: 1}) == [f"unknown field spec.jobs[0].{name}{guess}"]


@pytest.mark.parametrize(
    ("fields", "place", "message"),
    [
        ({"cron": "@daily"}, "cron", NO_SCHEDULE),
        ({"cronSchedule": {"zone": "UTC"}}, "cronSchedule", NO_SCHEDULE),
        ({"runAs": 1000}, "runAs", NO_USER),
        ({"user": "www-data"}, "user", NO_USER),
        ({"containers": [{"image": "nginx"}]}, "containers", NO_CONTAINER),
    ],
)
def test_an_unsupported_field_is_recognized_under_any_alias(fields: dict[str, Any], place: str, message: str) -> None:
    assert errors(**fields) == [f"spec.jobs[0].{place}: {message}"]
    for model, spec in ((BundleSpec, {"pool": "local", "jobs": [JOB]}), (TemplateSpec, {})):
        with pytest.raises(Invalid) as caught:
            parse(model, {**spec, **fields})
        assert [str(error) for error in caught.value.errors] == [f"spec.{place}: {message}"]


@pytest.mark.parametrize(
    ("schedule", "message"),
    [
        ("0 3 * * *", 'schedule: expected an object; use {cron: "0 3 * * *"}'),
        ({}, "schedule.cron: required"),
        ({"cron": "61 * * * *"}, 'schedule.cron: "61 * * * *" is not a valid cron schedule'),
        (
            {"cron": "0 3 * * *", "timeZone": "Europe/Madird"},
            'schedule.timeZone: "Europe/Madird" is not a known time zone',
        ),
        ({"cron": "0 3 * * *", "startWithinSeconds": 59}, "schedule.startWithinSeconds: must be >= 60"),
        ({"cron": "0 3 * * *", "overlap": "allow"}, 'schedule.overlap: "allow" is not one of skip, replace'),
    ],
)
def test_an_invalid_schedule_is_rejected_with_the_allowed_values(schedule: object, message: str) -> None:
    (error,) = errors(schedule=schedule)
    assert error.startswith(f"spec.jobs[0].{message}")


@pytest.mark.parametrize(
    ("port", "remedy"),
    [
        ("8180:80", "; use 8180:80/tcp"),
        ("8180", "; use 8180/tcp"),
        ("127.0.0.1:8180:80", "; use 127.0.0.1:8180:80/tcp"),
        ("10.0.0.1:8180:80", "; the only address allowed is 127.0.0.1, as in 127.0.0.1:8180:80/tcp"),
        ("8180:80/http", "; for example, 8180:80/tcp forwards node port 8180 to container port 80"),
        ("8180:80 tcp", "; for example, 8180:80/tcp forwards node port 8180 to container port 80"),
        ("0/tcp", ""),
    ],
)
def test_a_compose_style_port_is_rejected_with_the_correct_syntax(port: str, remedy: str) -> None:
    wrong = f'"{port}" must be PORT/tcp, PORT/udp or PORT/sctp, with PORT from 1 to 65535{remedy}'
    requirements = {"requiredCapacity": 1, "onRuntimeFailure": "drop", "requiredHostPorts": [port]}
    assert errors(requirements=requirements) == [f"spec.jobs[0].requirements.requiredHostPorts[0]: {wrong}"]


def test_a_template_has_no_schedule() -> None:
    with pytest.raises(Invalid, match=r"spec\.schedule: set schedule: .* in the job entry instead"):
        parse(TemplateSpec, {"schedule": {"cron": "0 3 * * *"}})


def test_a_variable_may_share_its_name_with_an_unsupported_field() -> None:
    assert errors(env={"image": 1}) == ["spec.jobs[0].env.image: expected a string, got 1; put it in quotes"]


@pytest.mark.parametrize("key", ["Path", "my-key", "int", "a b"])
def test_a_user_defined_key_is_reported_verbatim(key: str) -> None:
    assert errors(env={key: 8080}) == [f"spec.jobs[0].env.{key}: expected a string, got 8080; put it in quotes"]
    assert errors(parameters={key: []}) == [f"spec.jobs[0].parameters.{key}: expected a string, got a list"]
    assert errors(secretEnv={key: {"Secret": "s", "secret": "s", "key": "k"}}) == [
        f"unknown field spec.jobs[0].secretEnv.{key}.Secret (did you mean secret?)"
    ]


@pytest.mark.parametrize(
    ("requirements", "meant"),
    [("cpu", "requiredCapacity"), ("memory", "requiredMemoryMiB"), ("ports", "requiredHostPorts")],
)
def test_a_field_name_from_another_tool_suggests_the_equivalent(requirements: str, meant: str) -> None:
    (error,) = errors(requirements={requirements: 1})
    assert error == f"unknown field spec.jobs[0].requirements.{requirements} (did you mean {meant}?)"


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [
        ({"command": "sleep 600"}, 'expected a list, got a string; put the items in brackets, such as [sleep, "600"]'),
        ({"command": ["sleep", 600]}, "expected a string, got 600; put it in quotes"),
        ({"env": {"DEBUG": True}}, "expected a string, got a boolean; put it in quotes"),
        (
            {"requirements": {"requiredCapacity": "500m"}},
            'expected a number, got string "500m"; use a plain number of vCPUs, such as 0.5',
        ),
        (
            {"requirements": {"requiredMemoryMiB": "2G"}},
            'expected an integer, got string "2G"; use a plain number of MiB, such as 2048',
        ),
        ({"requirements": {"maxRestartsPerHour": "3"}}, 'expected an integer, got string "3"; use a plain number'),
    ],
)
def test_a_type_error_shows_the_correct_syntax(fields: dict[str, Any], remedy: str) -> None:
    (error,) = errors(**fields)
    assert error.partition(": ")[2] == remedy


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"requirements": {"maxRestartsPerHour": -1}}, "must be >= 0, got -1"),
        ({"requirements": {"requiredCapabilities": ["Big GPU"]}}, f'{LABEL_RULE}, got "Big GPU"'),
        (
            {"stopGraceSeconds": "x" * 100},
            f'expected a number, got string "{"x" * 80}…"; use a plain number of seconds',
        ),
    ],
)
def test_an_error_quotes_the_value(fields: dict[str, Any], message: str) -> None:
    (error,) = errors(**fields)
    assert error.partition(": ")[2].startswith(message)


@pytest.mark.parametrize(
    "fields",
    [{"env": "hunter2"}, {"secretEnv": {"A": "hunter2"}}, {"command": "login hunter2"}, {"parameters": "hunter2"}],
)
def test_an_error_does_not_quote_a_possible_secret(fields: dict[str, Any]) -> None:
    (error,) = errors(**fields)
    assert "hunter2" not in error


def with_cores(value: object) -> dict[str, Any]:
    return {"jobs": [{**JOB, "requirements": {"requiredCores": value}}]}


def test_a_whole_float_is_accepted_as_an_integer() -> None:
    cores = parse(BundleSpec, with_cores(2.0)).jobs[0].requirements.required_cores
    assert (cores, type(cores)) == (2, int)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (2.5, "expected an integer, got 2.5"),
        (True, "expected an integer, got boolean true"),
        ("2", 'expected an integer, got string "2"; use a plain number'),
        (1e300, "expected an integer, got 1e+300"),
        (float("inf"), "expected an integer, got inf"),
        (-1.0, "must be >= 0, got -1.0"),
    ],
)
def test_other_values_are_not_integers(value: object, message: str) -> None:
    with pytest.raises(Invalid) as caught:
        parse(BundleSpec, with_cores(value))
    assert caught.value.errors == (FieldError("spec.jobs[0].requirements.requiredCores", message),)


def core_schemas(schema: object, above: object = None) -> Iterator[tuple[dict[str, Any], object]]:
    """Yields every node of a core schema with its parent's type."""
    if isinstance(schema, dict):
        yield schema, above
    parts = schema.values() if isinstance(schema, dict) else schema if isinstance(schema, list | tuple) else ()
    for part in parts:
        yield from core_schemas(part, schema.get("type") if isinstance(schema, dict) else above)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_every_integer_of_a_spec_is_strict_and_takes_whole_numbers(kind: Kind) -> None:
    parts = core_schemas(kind.spec.__pydantic_core_schema__)
    integers = {(part.get("strict"), above) for part, above in parts if part.get("type") == "int"}
    assert integers <= {(True, "function-before"), (True, "union")}  # parameters also accept floats


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_bounds_have_their_json_schema_keywords(kind: Kind) -> None:
    assert re.findall(r'"(?:ge|gt|le|lt)"', json.dumps(kind.spec.model_json_schema())) == []


def test_only_a_missing_field_has_the_reason_required() -> None:
    with pytest.raises(Invalid) as caught:
        parse(BundleSpec, {"pool": 7, "jobs": [{"command": ["true"], "colour": "red"}]})
    assert {error.path: error.reason for error in caught.value.errors} == {
        "spec.pool": "FieldValueInvalid",
        "spec.jobs[0].jobName": "FieldValueRequired",
        "spec.jobs[0].colour": "FieldValueUnknown",
    }


def test_a_custom_validator_can_prefix_its_message_with_a_field_path() -> None:
    class Disk(Spec):
        @model_validator(mode="after")
        def _refuse(self) -> None:
            raise ValueError("parts[0].size: too large")

    with pytest.raises(Invalid) as caught:
        parse(Disk, {})
    assert caught.value.errors == (FieldError("spec.parts[0].size", "too large"),)
