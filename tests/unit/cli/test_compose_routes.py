"""Compose labels become routes, and long port ranges stay ranges."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from rmctl.cli.compose.conversion import load_findings
from rmctl.cli.compose.loader import load
from rmctl.cli.compose.result import Conversion
from rmctl.cli.manifests.compose import read_project_file
from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.validation import parse
from tests.fixtures.compose_files import compose_directory  # noqa: F401
from tests.support.compose_conversion import Shop, fields, findings

WEB_PORT = 26835
"""The host port of the service `web` in the project `shop`. If it changes, the next apply restarts users' jobs."""
ROUTER = "traefik.http.routers.app"
RULE = f"{ROUTER}.rule=Host(`a.example.com`)"
SERVER = "traefik.http.services.app.loadbalancer.server"
PROXY = "networks: {proxy: {external: true}}"
REDIRECT = "traefik.http.middlewares.secure.redirectScheme.scheme=https"
IGNORED_PROXY = "warning 7 networks.proxy.external: ignored: the edge replaces Traefik, and serves its hosts over HTTPS"


def routed(conversion: Conversion, index: int = 0) -> tuple[list[str], list[str]]:
    """Return a job's host ports and its routes as HOST:PORT, once the server's checks have accepted the bundle."""
    expand("shop", parse(BundleSpec, conversion.document["spec"]), {})
    job = fields(conversion, index)
    return job.get("requiredHostPorts", []), [
        f"{route['host']}{route.get('path', '')}:{route['port']}" for route in job.get("routes", [])
    ]


def behind_traefik(shop: Shop, *labels: str, ports: str = "expose: [80]", rest: str = PROXY) -> Conversion:
    return shop.service(f"networks: [proxy]\n{ports}\nlabels: {json.dumps(labels)}", rest)


@pytest.mark.parametrize(
    ("keys", "ports", "port"),
    [
        ("ports: ['53:53/udp', '8180:80', '8181:81']", ["53:53/udp", "8180:80/tcp", "8181:81/tcp"], 8180),
        ("ports: ['127.0.0.1:9:9', '8180:80']", ["127.0.0.1:9:9/tcp", "8180:80/tcp"], 8180),
        ("expose: [53/udp, 80/tcp]", [f"{WEB_PORT}:80/tcp"], WEB_PORT),
        ("expose: [80]\nscale: 2", [f"{WEB_PORT}+:80/tcp"], WEB_PORT),
        ("expose: [8080]\nnetwork_mode: host", ["8080/tcp"], 8080),
    ],
)
def test_the_host_label_becomes_a_route(shop: Shop, keys: str, ports: list[str], port: int) -> None:
    conversion = shop.service(f"{keys}\nlabels: ['rmctl.host=A.example.com, b.example.com']")
    assert findings(conversion) == []
    assert routed(conversion) == (ports, [f"a.example.com:{port}", f"b.example.com:{port}"])


def test_the_port_label_names_a_container_port(shop: Shop) -> None:
    labels = "labels: {rmctl.host: a.example.com, rmctl.port: 80, team: x}"
    conversion = shop.service(f"ports: ['80:81', '81:80']\n{labels}")
    assert routed(conversion) == (["80:81/tcp", "81:80/tcp"], ["a.example.com:81"])
    assert findings(conversion) == ["warning 5 services.web.labels.team: ignored: rmctl does not set labels"]


def test_a_derived_port_avoids_the_ports_of_the_file(shop: Shop) -> None:
    other = f"  db: {{image: app, ports: ['{WEB_PORT + 1}-{WEB_PORT + 50}:1-50']}}"
    conversion = shop.service("labels: [rmctl.host=a.example.com, rmctl.port=80]\nscale: 2", other)
    assert routed(conversion) == ([f"{WEB_PORT + 51}+:80/tcp"], [f"a.example.com:{WEB_PORT + 51}"])


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ("labels: [rmctl.host=a.example.com]", "rmctl.host: the service has no TCP port in ports or expose; set the"),
        ("labels: [rmctl.host=a.example.com, rmctl.port=x]", 'rmctl.port: expected a port from 1 to 65535, got "x"'),
        ("labels: ['rmctl.host=http://a.com']\nexpose: [80]", 'rmctl.host: "http://a.com" must be a host name such'),
        (
            "labels: [rmctl.host=a.example.com]\nports: ['127.0.0.1:8180:80']",
            "rmctl.host: port 80 is published only on 127.0.0.1, where the edge cannot reach it; remove the address",
        ),
    ],
)
def test_an_unusable_label_is_rejected(shop: Shop, keys: str, problem: str) -> None:
    (finding,) = findings(shop.service(keys))
    assert finding.startswith(f"error 4 services.web.labels.{problem}")


def test_two_services_cannot_share_a_host(shop: Shop) -> None:
    labels = "labels: [rmctl.host=a.example.com, rmctl.port=80]"
    assert findings(shop.service(labels, f"  db: {{image: app, {labels}}}")) == [
        'error 4 services.web.labels.rmctl.host: "a.example.com" already leads to port 80 of "db"; use another host'
    ]


@pytest.mark.parametrize(
    "rule",
    [
        "Host(`a.example.com`) || Host(`b.example.com`)",
        "(Host(`a.example.com`)||Host(`b.example.com`))",
        "Host(`a.example.com`, `b.example.com`)",
        'Host("a.example.com","b.example.com")',
    ],
)
def test_a_host_rule_becomes_routes(shop: Shop, rule: str) -> None:
    plain = ("traefik.http.routers.http.rule=Host(`a.example.com`)", "traefik.http.routers.http.entryPoints=web")
    secure = (f"{ROUTER}.rule={rule}", f"{ROUTER}.tls=true", f"{ROUTER}.tls.certResolver=le", f"{SERVER}.port=3000")
    conversion = behind_traefik(shop, "traefik.enable=true", "traefik.docker.network=proxy", *plain, *secure)
    assert findings(conversion) == [IGNORED_PROXY]
    assert routed(conversion) == ([f"{WEB_PORT}:3000/tcp"], [f"a.example.com:{WEB_PORT}", f"b.example.com:{WEB_PORT}"])


@pytest.mark.parametrize(
    ("rule", "routes"),
    [
        ("Host(`a.com`) && PathPrefix(`/api/`)", ["a.com/api"]),
        ("PathPrefix(`/`) && Host(`a.com`)", ["a.com"]),
        ("Host(`a.com`) && (PathPrefix(`/x`) || PathPrefix(`/y`, `/z`))", ["a.com/x", "a.com/y", "a.com/z"]),
        ("Host(`a.com`) || Host(`b.com`) && PathPrefix(`/x`)", ["a.com", "b.com/x"]),
    ],
)
def test_a_path_prefix_becomes_the_path_of_a_route(shop: Shop, rule: str, routes: list[str]) -> None:
    conversion = behind_traefik(shop, f"{ROUTER}.rule={rule}")
    assert findings(conversion) == [IGNORED_PROXY]
    assert routed(conversion)[1] == [f"{route}:{WEB_PORT}" for route in routes]


def test_two_services_share_a_host_by_path(shop: Shop) -> None:
    labels = json.dumps([f"{RULE.replace('app', 'api')} && PathPrefix(`/api`)"])
    api = f"  api: {{image: app, networks: [proxy], ports: ['81:80'], labels: {labels}}}"
    conversion = behind_traefik(shop, RULE, rest=f"{api}\n{PROXY}")
    assert [routed(conversion, index)[1] for index in (0, 1)] == [
        [f"a.example.com:{WEB_PORT}"],
        ["a.example.com/api:81"],
    ]


@pytest.mark.parametrize("extra", ["traefik.http.routers.plain.entrypoints=web", f"{ROUTER}.tls=true"])
def test_a_router_that_only_redirects_to_https_exposes_nothing(shop: Shop, extra: str) -> None:
    plain = (RULE.replace("app", "plain"), "traefik.http.routers.plain.middlewares=secure@docker", REDIRECT)
    conversion = behind_traefik(shop, *plain, extra, f"{RULE} && PathPrefix(`/api`)")
    assert (findings(conversion), routed(conversion)[1]) == ([IGNORED_PROXY], [f"a.example.com/api:{WEB_PORT}"])


def test_a_router_that_also_receives_https_keeps_its_route(shop: Shop) -> None:
    conversion = behind_traefik(shop, RULE, f"{ROUTER}.middlewares=secure", REDIRECT)
    assert (findings(conversion), routed(conversion)[1]) == ([IGNORED_PROXY], [f"a.example.com:{WEB_PORT}"])


@pytest.mark.parametrize(
    "label", ["traefik.http.middlewares.secure.redirectscheme.port=8443", f"{ROUTER}.middlewares=secure,auth"]
)
def test_a_redirect_does_not_excuse_other_behavior(shop: Shop, label: str) -> None:
    conversion = behind_traefik(shop, RULE, f"{ROUTER}.middlewares=secure", REDIRECT, label)
    assert [finding.path[-1] for finding in conversion.findings if finding.is_error] == [f"{ROUTER}.middlewares"]


def with_middlewares(shop: Shop, *definitions: str, others: tuple[str, ...] = ()) -> Conversion:
    names = ",".join(dict.fromkeys(each.partition(".")[0] for each in definitions))
    labels = (f"traefik.http.middlewares.{each}" for each in definitions)
    return behind_traefik(shop, *others, f"{RULE} && PathPrefix(`/Api`)", f"{ROUTER}.middlewares={names}", *labels)


@pytest.mark.parametrize(
    ("definitions", "settings"),
    [
        (["m.stripPrefix.prefixes=/other, /Api/", "m.stripPrefix.forceSlash=false"], {"stripPrefix": True}),
        (["m.stripprefix.prefixes=/other"], {}),
        (["m.ipAllowList.sourceRange=10.1.2.3/8, ::1"], {"allowFrom": ["10.0.0.0/8", "::1/128"]}),
        (["m.ipwhitelist.sourcerange[0]=10.0.0.0/8"], {"allowFrom": ["10.0.0.0/8"]}),
        (
            ["m.headers.customResponseHeaders.X-Robots-Tag=None, x", "m.headers.customresponseheaders.server="],
            {"responseHeaders": {"X-Robots-Tag": "None, x", "Server": ""}},
        ),
        (
            ["m.headers.stsSeconds=60", "m.headers.stsPreload=true", "m.headers.frameDeny=false"],
            {"responseHeaders": {"Strict-Transport-Security": "max-age=60; preload"}},
        ),
        (
            ["m.headers.frameDeny=true", "n.headers.customFrameOptionsValue=SAMEORIGIN", "o.stripprefix.prefixes=/Api"],
            {"responseHeaders": {"X-Frame-Options": "DENY"}, "stripPrefix": True},
        ),
    ],
)
def test_a_middleware_becomes_a_route_setting(shop: Shop, definitions: list[str], settings: dict) -> None:
    conversion = with_middlewares(shop, *definitions, others=(f"{ROUTER}.entrypoints=web",))
    assert findings(conversion) == [IGNORED_PROXY]
    assert fields(conversion)["routes"] == [{"host": "a.example.com", "path": "/Api", "port": WEB_PORT, **settings}]


@pytest.mark.parametrize(
    ("definitions", "problem"),
    [
        (["m.stripprefix.prefixes=/Api/v1"], "can strip only a route's whole path"),
        (["m.stripprefix.prefixes=/A,/Api"], "can strip only a route's whole path"),
        (["m.ipallowlist.sourcerange=lan"], "expected IP addresses or networks"),
        (["m.ipallowlist.sourcerange="], "expected IP addresses or networks"),
        (["m.ipallowlist.sourcerange=::1", "m.ipallowlist.ipstrategy.depth=2"], "ipallowlist.ipstrategy.depth"),
        (["m.ipallowlist.sourcerange=::1", "n.ipallowlist.sourcerange=::2"], "merge them"),
        (["m.headers.customrequestheaders.a=b"], "headers.customrequestheaders.a"),
        (["m.headers.customresponseheaders.Connection=close"], "cannot be changed"),
        (["m.headers.stsSeconds=long"], "expected a number"),
        (["m.basicauth.users=a:b"], "basicauth.users"),
    ],
)
def test_a_middleware_that_would_behave_differently_is_rejected(
    shop: Shop, definitions: list[str], problem: str
) -> None:
    (error,) = [finding for finding in with_middlewares(shop, *definitions).findings if finding.is_error]
    assert problem in error.message


@pytest.mark.parametrize(("path", "problem"), [("/", "applies to a whole host"), ("/Api", "with other middlewares")])
def test_routers_of_one_host_must_agree(shop: Shop, path: str, problem: str) -> None:
    other = f"{RULE.replace('app', 'public')} && PathPrefix(`{path}`)"
    assert problem in findings(with_middlewares(shop, "m.ipallowlist.sourcerange=::1", others=(other,)))[0]


def test_the_https_router_decides_since_the_edge_redirects_http(shop: Shop) -> None:
    others = (f"{RULE.replace('app', 'plain')} && PathPrefix(`/Api`)", f"{ROUTER}.tls=true")
    conversion = with_middlewares(shop, "m.ipallowlist.sourcerange=::1", others=others)
    assert [route["allowFrom"] for route in fields(conversion)["routes"]] == [["::1/128"]]


@pytest.mark.parametrize(("names", "errors"), [("lan", 1), ("https,vpn", 1), ("web, web-secure", 0)])
def test_an_unusual_entry_point_is_rejected(shop: Shop, names: str, errors: int) -> None:
    conversion = behind_traefik(shop, RULE, f"{ROUTER}.entryPoints={names}")
    assert sum(finding.is_error for finding in conversion.findings) == errors


def test_the_files_own_traefik_is_said_to_find_no_routers(shop: Shop) -> None:
    warning = findings(shop.service(f"labels: ['{RULE}']", "  proxy: {image: 'traefik:v3'}"))[-1]
    assert warning.startswith("warning 5 services.proxy: Traefik will find no routers")


def test_each_router_uses_the_port_of_its_traefik_service(shop: Shop) -> None:
    app = (RULE, f"{ROUTER}.service=app@docker", f"{SERVER}.port=80")
    admin = [label.replace("app", "admin").replace("a.example", "b.example").replace("80", "81") for label in app]
    ports = [f"{WEB_PORT}:80/tcp", f"{WEB_PORT + 1}:81/tcp"]
    routes = [f"a.example.com:{WEB_PORT}", f"b.example.com:{WEB_PORT + 1}"]
    assert routed(behind_traefik(shop, *app, *admin)) == (ports, routes)


def test_a_disabled_service_gets_no_route(shop: Shop) -> None:
    labels = json.dumps(["traefik.enable=False", f"{ROUTER}.rule=Path(`/`)"])
    conversion = behind_traefik(shop, RULE, rest=f"  db: {{image: app, networks: [proxy], labels: {labels}}}\n{PROXY}")
    assert [finding for finding in conversion.findings if finding.is_error] == []
    assert routed(conversion, 1) == ([], [])


@pytest.mark.parametrize(
    ("label", "problem"),
    [
        (f"{ROUTER}.middlewares=auth", 'middleware "auth" is not defined in this file'),
        (f"{ROUTER}.tls.options=mtls@file", "the edge has no TLS options"),
        (f"{ROUTER}.middlewares[0]=auth", 'middleware "auth" is not defined in this file'),
        (f"{ROUTER}.rule=Host(`a.example.com`) && Path(`/api`)", "only Host(`NAME`) rules are supported"),
        (f"{ROUTER}.rule=Host(`a.example.com`) && !PathPrefix(`/api`)", "only Host(`NAME`) rules are supported"),
        (f"{ROUTER}.rule=Host(`a.example.com`) || PathPrefix(`/api`)", "only Host(`NAME`) rules are supported"),
        (f"{ROUTER}.rule=Host(`a.example.com`) && Host(`b.example.com`)", "only Host(`NAME`) rules are supported"),
        (f"{ROUTER}.rule={'(' * 2000}", "only Host(`NAME`) rules are supported"),
        (f"{ROUTER}.rule=Host(`a.example.com`) && PathPrefix(`/{{id}}`)", '"/{id}" must be a path such as /api/v1'),
        (f"{ROUTER}.rule=HostRegexp(`.+`)", "only Host(`NAME`) rules are supported"),
        (f"{ROUTER}.service=api@internal", '"api@internal" has no loadbalancer.server.port label on this service'),
        (f"{SERVER}.scheme=https", "the edge sends plain HTTP to the container"),
        ("traefik.tcp.routers.db.rule=HostSNI(`*`)", "TCP and UDP routers are not supported"),
        ("traefik.udp.routers.dns.entrypoints=dns", "TCP and UDP routers are not supported"),
        ("traefik.frontend.rule=Host:a.example.com", "Traefik 1 rules are not supported"),
    ],
)
def test_a_router_that_the_edge_cannot_replace_is_rejected(shop: Shop, label: str, problem: str) -> None:
    error, warning = findings(behind_traefik(shop, RULE, label))
    assert error.startswith(f"error 6 services.web.labels.{label.partition('=')[0]}: {problem}")
    assert warning == IGNORED_PROXY


def test_a_traefik_service_in_the_file_draws_a_warning(shop: Shop) -> None:
    warning = findings(behind_traefik(shop, RULE, rest=f"  proxy: {{image: 'traefik:v3'}}\n{PROXY}"))[0]
    assert warning.startswith("warning 7 services.proxy: the edge replaces Traefik, and needs ports 80 and 443")


def test_a_router_does_not_guess_among_several_ports(shop: Shop) -> None:
    error, _ = findings(behind_traefik(shop, RULE, ports="expose: [22, 3000]"))
    assert error.endswith(f"has several TCP ports in ports or expose; set the label {SERVER}.port")


def test_traefik_labels_are_ignored_without_an_external_network(shop: Shop) -> None:
    conversion = behind_traefik(shop, RULE, f"{ROUTER}.middlewares=auth", rest="networks: {proxy: {}}")
    assert fields(conversion) == {}
    assert findings(conversion) == ["warning 6 services.web.labels: ignored: rmctl does not set labels"]


@pytest.mark.parametrize(
    ("labels", "refused"),
    [([RULE, "traefik.docker.network=public"], ["db"]), ([RULE, "traefik.enable=false"], ["db", "proxy"])],
)
def test_other_external_networks_are_still_rejected(shop: Shop, labels: list[str], refused: list[str]) -> None:
    rest = "networks: {db: {external: true}, proxy: {external: {name: public}}}"
    conversion = shop.service(f"networks: [db, proxy]\nexpose: [80]\nlabels: {json.dumps(labels)}", rest)
    assert [finding.path[1] for finding in conversion.findings if finding.is_error] == refused


def test_a_file_that_fails_to_load_is_not_blamed_for_its_proxy_network(shop: Shop) -> None:
    shop.write("compose.yaml", f"services: {{web: {{init: 7, networks: [proxy], labels: ['{RULE}']}}}}\n{PROXY}")
    loaded = load([Path("compose.yaml")], environment={}, read=read_project_file, cwd=shop.directory, name="shop")
    assert [finding.path for finding in load_findings(loaded)] == [("services", "web", "init")]


def test_a_long_port_range_is_one_entry(shop: Shop) -> None:
    conversion = shop.service("ports: ['10000-10099:20000-20099/udp', '127.0.0.1:100-199:100-199', '8-9:8-9']")
    ports = ["10000-10099:20000-20099/udp", "127.0.0.1:100-199:100-199/tcp", "8:8/tcp", "9:9/tcp"]
    assert (routed(conversion), findings(conversion)) == ((ports, []), [])


def test_overlapping_ranges_get_one_error(shop: Shop) -> None:
    conversion = shop.service("ports: ['100-199:100-199']", "  db: {image: app, ports: ['150-249:150-249']}")
    assert findings(conversion) == ['error 5 services.db.ports: port "150" is already published by "web"']


def test_an_oversized_range_gets_one_error(shop: Shop) -> None:
    shop.write("compose.yaml", "services: {web: {image: app, ports: ['1-30000:1-30000']}}")
    loaded = load([Path("compose.yaml")], environment={}, read=read_project_file, cwd=shop.directory, name="shop")
    assert [finding.message for finding in loaded.findings] == [
        '"1-30000:1-30000" has 30000 ports, but a range can have at most 16384'
    ]


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("ports: [80, '0:81']", ["{0}:80/tcp", "{1}:81/tcp"]),
        ("ports: ['127.0.0.1::53/udp', 54/udp]", ["127.0.0.1:{0}:53/udp", "{1}:54/udp"]),
        ("ports: [80, 81]\nscale: 2", ["{0}+:80/tcp", "{2}+:81/tcp"]),
        ("ports: [80, '{0}:81']", ["{0}:81/tcp", "{1}:80/tcp"]),
        ("ports: [80]\nlabels: [rmctl.host=a.example.com]", ["{0}:80/tcp"]),
    ],
)
def test_a_port_without_a_host_port_gets_one_as_a_route_does(shop: Shop, keys: str, expected: list[str]) -> None:
    first = fields(shop.service("expose: [80]\nlabels: [rmctl.host=a.example.com]"))["routes"][0]["port"]
    numbers = range(first, first + 3)
    conversion = shop.service(keys.format(*numbers))
    assert findings(conversion) == []
    assert fields(conversion)["requiredHostPorts"] == [port.format(*numbers) for port in expected]
