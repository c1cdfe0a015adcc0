"""A service's `x-rmctl` is merged into its job, and refusals show how to use it."""

from __future__ import annotations

import re

import pytest

from tests.fixtures.compose_files import compose_directory  # noqa: F401
from tests.support.compose_conversion import Shop, fields, findings


def test_mappings_are_merged_and_other_values_are_replaced(shop: Shop) -> None:
    shop.write("a.conf")
    keys = "environment: {A: a}\ndns: [1.1.1.1]\ninit: true\nuser: www\nvolumes: ['./a.conf:/a:ro']"
    overrides = (
        "{node: a, env: {B: '$${node.address}'}, container: {dns: [9.9.9.9], user: app}, files: {/a: {text: b}}}"
    )
    conversion = shop.service(f"{keys}\nx-rmctl: {overrides}")
    assert findings(conversion) == []
    assert fields(conversion) == {
        "node": "a",
        "env": {"A": "a", "B": "${node.address}"},
        "container": {"dns": ["9.9.9.9"], "init": True, "user": "app"},
        "files": {"/a": {"text": "b"}},
    }


@pytest.mark.parametrize(
    ("overrides", "problem"),
    [
        ("[a]", ": expected a mapping of job fields"),
        ("{jobName: api}", ".jobName: cannot be set; rename the service instead"),
        ("{requirements: {devices: [{class: gpu}]}}", ".requirements.devices: expected exactly one of count and units"),
        ("{container: {dns: [nowhere]}}", '.container.dns: expected an IP address, got "nowhere"'),
        ("{files: 7}", ".files: expected"),
        ("{readiness: {tcp: 80, graceSeconds: soon}}", ".readiness.graceSeconds: expected"),
        ("{command: ['${DB_PASSWORD}']}", ".command: ${DB_PASSWORD} looks like a password"),
    ],
)
def test_a_mistake_is_reported_at_its_line(shop: Shop, overrides: str, problem: str) -> None:
    (finding,) = findings(shop.service(f"dns: [1.1.1.1]\nx-rmctl: {overrides}", DB_PASSWORD="correct-horse"))
    assert finding.startswith(f"error 5 services.web.x-rmctl{problem}")


@pytest.mark.parametrize(
    ("keys", "classes"),
    [
        ("devices: ['/dev/serial/by-id/usb-Stick_1:/dev/ttyACM0', /dev/dri]", ["render", "usb-stick-1"]),
        ("gpus: all", ["gpu"]),
    ],
)
def test_the_lines_in_a_refusal_are_accepted(shop: Shop, keys: str, classes: list[str]) -> None:
    (refusal,) = findings(shop.service(keys))
    conversion = shop.service(re.findall("`(.*?)`", refusal)[0])
    assert (findings(conversion), fields(conversion)) == (
        [],
        {"devices": [{"class": name} | ({"count": 1} if name == "gpu" else {"units": 10}) for name in classes]},
    )


def test_a_device_becomes_a_request_and_the_warning_shows_the_agents_file(shop: Shop) -> None:
    conversion = shop.service("devices: ['/dev/ttyUSB0:/dev/ttyUSB0']")
    assert fields(conversion) == {"devices": [{"class": "ttyusb0", "units": 10}]}
    (warning,) = findings(conversion)
    assert warning.startswith("warning")
    assert '`[{"id": "ttyusb0", "class": "ttyusb0", "paths": ["/dev/ttyUSB0"]}]`' in warning


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ("{nod: a, count: 2}", "nod: unknown field spec.jobs[0].nod (did you mean node?)"),
        ("{container: {team: a}}", "container.team: unknown field"),
        ("{liveness: {exec: [a], x.y: 1}}", "liveness.x.y: unknown field"),
        ("{requirements: {devices: [{class: gpu, count: 1, why: a}]}}", "requirements.devices: unknown field"),
    ],
)
def test_an_unknown_key_is_an_error(shop: Shop, overrides: str, expected: str) -> None:
    (error,) = findings(shop.service(f"x-rmctl: {overrides}"))
    assert error.startswith(f"error 4 services.web.x-rmctl.{expected}")


def test_a_local_file_has_no_unknown_key(shop: Shop) -> None:
    conversion = shop.service("x-rmctl: {files: {/a: {from: a.conf}}}")
    assert (findings(conversion), fields(conversion)) == ([], {"files": {"/a": {"from": "a.conf"}}})


def test_a_file_gets_errors_only_for_its_first_unknown_keys(shop: Shop) -> None:
    keys = ", ".join(f"k{number}: 1" for number in range(500))
    conversion = shop.service(f"x-rmctl: &keys {{{keys}}}", "  db: {image: app, x-rmctl: *keys}")
    assert 20 <= len(findings(conversion)) <= 21
