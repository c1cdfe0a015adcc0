"""A service's `x-rmctl` is merged into its job, and refusals show how to use it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.compose_conversion import Shop, fields, findings


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    return Shop(tmp_path)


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
        ("{nod: a}", ".nod: unknown field"),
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
        {"devices": [{"class": name, "count": 1} for name in classes]},
    )


def test_the_refusal_of_a_device_shows_the_agents_file(shop: Shop) -> None:
    (refusal,) = findings(shop.service("devices: [/dev/ttyUSB0]"))
    assert '`[{"id": "ttyusb0", "class": "ttyusb0", "paths": ["/dev/ttyUSB0"]}]`' in refusal
