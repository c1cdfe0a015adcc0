"""The keys that `x-rmctl: {network: spread}` gives a meaning."""

from __future__ import annotations

import re

import pytest

from tests.support.compose_conversion import Shop, fields, findings

SPREAD = "x-rmctl: {network: spread}\n"
DATA = f"{SPREAD}volumes: {{data: {{}}}}"


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


def ports(conversion, index: int = 0) -> list[str]:
    return [re.sub(r"\b2\d{4}\b", "PORT", port) for port in fields(conversion, index)["requiredHostPorts"]]


def test_an_exposed_port_is_published_on_loopback_unless_it_has_a_host_port(shop):
    conversion = shop.service("expose: [80, 81-82/tcp]\nports: ['8080:80']\nscale: 2", SPREAD)

    assert findings(conversion) == []
    assert conversion.document["spec"]["network"] == "spread"
    assert ports(conversion) == ["8080:80/tcp", "127.0.0.1:PORT+:81/tcp", "127.0.0.1:PORT+:82/tcp"]


def test_the_switch_changes_no_other_port(shop):
    keys = "expose: [80, 81]\nports: ['82']\nlabels: {rmctl.host: a.example.com, rmctl.port: 80}"
    before, after = fields(shop.service(keys)), fields(shop.service(keys, SPREAD))

    assert after["requiredHostPorts"][:-1] == before["requiredHostPorts"]
    assert after["edgeOnlyPorts"] == before["edgeOnlyPorts"] == [80]


def test_placement_becomes_job_fields(shop):
    constraints = "[node.hostname == a, node.labels.disk==ssd, node.labels.rack != 2]"
    conversion = shop.service(f"deploy: {{placement: {{constraints: {constraints}}}}}", SPREAD)
    separate = shop.service("deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}", SPREAD)

    assert findings(conversion) + findings(separate) == []
    assert fields(conversion) == {"node": "a", "nodeSelector": "disk=ssd,rack!=2"}
    assert fields(separate) == {"count": 3, "separateFrom": ["web"]}


@pytest.mark.parametrize(
    ("keys", "start", "part"),
    [
        ("expose: [53/udp]", "error 4", "carries only TCP"),
        ("expose: [1000-1032]", "error 4", "has 33 ports"),
        ("expose: [70000]", "error 4", "expected a port from 1 to 65535"),
        ("expose: [http]", "error 4", "expected a port from 1 to 65535"),
        ("deploy: {placement: {max_replicas_per_node: 2}}", "error 4", "expected 1"),
        ("deploy: {placement: {constraints: [node.role == manager]}}", "error 4", "node.labels.KEY != VALUE"),
        ("deploy: {placement: {constraints: [node.hostname != a]}}", "error 4", "node.hostname == NAME"),
        ("deploy: {placement: {constraints: [node.hostname == a, node.hostname == b]}}", "error 4", "already"),
        ("deploy: {placement: {preferences: [{spread: node.labels.zone}]}}", "warning 4", "ignored"),
        ("deploy: {mode: global}", "warning 4", "ignored"),
        ("scale: 2\nvolumes: ['data:/data']", "warning 5", "keeps all replicas"),
        ("scale: 2\nvolumes: ['/srv/data:/data']", "warning 5", "keeps all replicas"),
        ("deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}\nvolumes: ['data:/data']", "error 4", '"/data"'),
    ],
)
def test_a_key_that_cannot_be_honored_is_reported_at_its_line(shop, keys, start, part):
    assert [each for each in findings(shop.service(keys, DATA)) if each.startswith(start) and part in each]


@pytest.mark.parametrize(
    ("variable", "severity"),
    [
        ("URL: postgres://db/shop", "error"),
        ("CACHE: db:6379", "error"),
        ("PGHOST: db", "error"),
        ("NAME: db", "warning"),
        ("URL: https://db.example.com", "warning"),
    ],
)
def test_a_dependency_without_a_port_is_reported(shop, variable, severity):
    conversion = shop.service(f"depends_on: [db]\nenvironment:\n  {variable}", f"  db: {{image: db}}\n{SPREAD}")

    [finding] = findings(conversion)
    assert finding.startswith(severity)
    assert 'add `expose: [PORT]` to "db"' in finding


def test_a_migration_needs_no_port(shop):
    keys = "depends_on: {migrate: {condition: service_completed_successfully}}"

    assert findings(shop.service(keys, f"  migrate: {{image: app}}\n{SPREAD}")) == []


def test_placement_does_not_imply_the_switch(shop):
    conversion = shop.service("expose: [80]\ndeploy: {placement: {constraints: [node.hostname == a]}}")

    [finding] = findings(conversion)
    assert "x-rmctl: {network: spread}" in finding
    assert conversion.document["spec"]["network"] == "private"
    assert fields(conversion) == {}


def test_an_unknown_network_is_rejected(shop):
    [finding] = findings(shop.service("init: true", "x-rmctl: {network: overlay}"))

    assert 'expected private or spread, got "overlay"' in finding
