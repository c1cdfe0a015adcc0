"""A compose file's restriction is honored or rejected, and never dropped."""

from __future__ import annotations

import pytest

from tests.support.compose_conversion import Shop, findings

TIERS = """
services:
  proxy: {image: app, networks: [front]}
  api: {image: app, networks: [front, back]}
  db: {image: app, networks: [back]}
networks: {front: {}, back: {}}
"""
ROUTER = "traefik.http.routers.u"
BEHIND_TRAEFIK = f"""
services:
  web:
    image: app
    expose: [80]
    networks: [proxy, back]
    labels: {{{ROUTER}.rule: "Host(`a.example.com`)", LABEL}}
  db: {{image: app, networks: [back]}}
networks: {{proxy: {{external: true}}, back: {{}}}}
"""


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


def errors(conversion):
    return [finding for finding in findings(conversion) if finding.startswith("error")]


def test_separate_networks_are_merged_only_with_the_line_that_the_error_offers(shop):
    (error,) = errors(shop.convert(TIERS))
    assert error.startswith('error 4 services.db.networks: has none in common with "proxy"')
    accepted = shop.convert(TIERS + error.split("`")[1])
    assert findings(accepted) == []
    assert accepted.document == shop.convert(TIERS.replace("[back]", "[front]")).document


@pytest.mark.parametrize(
    "text",
    [
        TIERS.replace("[back]", "[front, back]"),
        TIERS.replace("[back]", "[front, back]").replace("back: {}", "back: {internal: true}"),
        TIERS.replace("networks: [back]", "network_mode: host"),
    ],
    ids=["all meet", "internal beside an ordinary network", "on no network"],
)
def test_networks_that_separate_nothing_are_merged_silently(shop, text):
    assert findings(shop.convert(text)) == []


def test_accepting_the_merge_does_not_open_an_internal_network(shop):
    text = TIERS.replace("back: {}", "back: {internal: true}") + "x-rmctl: {mergeNetworks: true}"
    (error,) = errors(shop.convert(text))
    assert error.startswith('error 5 networks.back.internal: rmctl cannot keep "db" from reaching other hosts')


@pytest.mark.parametrize(
    ("keys", "rest", "path"),
    [
        ("x-rmctl: {routes: [{host: a.example.com, allowfrom: [10.0.0.0/8]}]}", "", "x-rmctl.routes"),
        ("x-rmctl: {container: {readonly: true}}", "", "x-rmctl.container.readonly"),
        ("deploy: {x-rmctl: {node: a}}", "", "deploy.x-rmctl"),
        ("", "x-rmctl: {mergeNetwork: true}", "x-rmctl.mergeNetwork"),
        ("", "x-rmctl: {mergeNetworks: maybe}", "x-rmctl.mergeNetworks"),
        ("cpu_quota: 50000", "", "cpu_quota"),
        ("cpuset: '0'", "", "cpuset"),
        ("storage_opt: {size: 1G}", "", "storage_opt"),
        ("blkio_config: {device_write_bps: [{path: /dev/sda, rate: 1mb}]}", "", "blkio_config.device_write_bps"),
        ("logging: {driver: none}", "", "logging.driver"),
        ("configs: [{source: c, mode: 0400}]", "configs: {c: {content: text}}", "configs.mode"),
        ("volumes: [{type: bind, source: /d, target: /d, bind: {create_host_path: false}}]", "", "create_host_path"),
        (
            f"expose: [80]\nlabels: {{rmctl.host: a.example.com, {ROUTER}.middlewares: auth}}",
            "",
            f"{ROUTER}.middlewares",
        ),
    ],
)
def test_a_restriction_that_cannot_be_kept_is_an_error(shop, keys, rest, path):
    (error,) = errors(shop.service(keys, rest))
    assert path in error


@pytest.mark.parametrize(
    ("keys", "rest"),
    [
        ("cpu_quota: -1\ncpu_shares: 512\nblkio_config: {weight: 300}", ""),
        ("logging: {driver: json-file, options: {max-size: 1m}}", ""),
        ("configs: [{source: c, mode: 0444}]", "configs: {c: {content: text}}"),
        ("configs: [{source: c, mode: 0400}]", "configs: {c: {file: compose.yaml}}"),
        (f"labels: {{{ROUTER}.middlewares: auth}}", ""),
    ],
)
def test_a_key_that_restricts_nothing_is_only_ignored(shop, keys, rest):
    assert errors(shop.service(keys, rest)) == []


@pytest.mark.parametrize(
    ("label", "problem"),
    [
        ("entrypoints: websecure", None),
        ("priority: 5", None),
        ("entrypoints: vpn", "may be private"),
        ("entrypoints: 'websecure,lan'", "may be private"),
        ("middleware: auth", "unknown router option"),
    ],
)
def test_a_router_that_may_be_restricted_gets_no_public_route(shop, label, problem):
    found = errors(shop.convert(BEHIND_TRAEFIK.replace("LABEL", f"{ROUTER}.{label}")))
    assert [problem in error for error in found] == ([] if problem is None else [True])
