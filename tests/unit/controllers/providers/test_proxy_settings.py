"""Every route and edge setting, from the manifest's fields to a request through real HAProxy and nginx.

`python -m tests.proxy_versions` runs this file with other versions of both.
"""

from __future__ import annotations

import json
import os
import socket
import ssl
import subprocess
import threading
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import grpc
import pytest

from rmctl.agent.edge import proxies
from rmctl.agent.proxy_programs import command_of
from rmctl.controllers.fleet.traffic import read_table
from rmctl.controllers.providers.proxy_config import proxy_files
from rmctl.resources.kinds.edge import Edge, EdgeSpec, EdgeStatus
from rmctl.resources.kinds.route import MAX_ERROR_PAGE_BYTES, MAX_HOSTS, Route, RouteSpec, RouteStatus, Users
from rmctl.resources.names import Ref, route_name
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.proxies import CONFIG
from rmctl.store.auth.certificates import KEY, PROJECT
from tests.support.lan import a_certificate
from tests.support.waiting import TIMEOUT_SECONDS, until

pytestmark = pytest.mark.needs("haproxy", "nginx", "nginx-stream")

AWKWARD = "%[env(HOME)] ${HOME} $HOME {host} \\n \"'# é\0\r\n.endif\nbackend x\n"
LARGEST_PAGE = "é" * (MAX_ERROR_PAGE_BYTES // 2)
PASSWORDS = {"alice": "s3cret", "bob": f"a:b,c {AWKWARD}"}
BALANCER, CLIENT = "127.0.0.2", "198.51.100.7"
STAR, STAFF = {"certificate": {"secret": "star"}}, {"basicAuth": {"secret": "staff"}}
HOLD = {"holdUntil": "2030-01-01T00:00:00Z", "holdSeconds": 0}
OFFICE = {"allowFrom": ["127.0.0.3", "198.51.100.0/24", "2001:db8::/32"]}
HEADERS = {"X-Text": "# %[env(HOME)] ${HOME} $HOME {host} \\n \"' if  TRUE \\", "Cache-Control": "no-store"}
LARGEST_HEADERS = {f"X-{number:02}": "%" * 200 for number in range(20)}
CHAIN, PRIVATE_KEY = a_certificate("example.com", "*.example.com", "*.apps.example.com")
SECRETS = {(PROJECT, "own", KEY): CHAIN + PRIVATE_KEY} | {
    ("default", "staff", user): password for user, password in PASSWORDS.items()
}
ROUTES = [
    ("site", {"host": "example.com"}),
    ("shop", {"host": "shop.example.com"}),
    ("api", {"host": "shop.example.com", "path": "/api"}),
    ("v2", {"host": "shop.example.com", "path": "/api/v2/"}),
    ("api", {"host": "only.apps.example.com", "path": "/-f/.if/~@"}),
    ("apps", {"host": "*.apps.example.com", **STAR}),
    ("api", {"host": "*.apps.example.com", "path": "/api", **STAR}),
    ("shop", {"host": "exact.apps.example.com"}),
    ("site", {"host": "www.example.com", "redirect": "example.com"}),
    ("site", {"host": "old.example.com", "redirect": "example.org"}),
    ("site", {"host": "printer.lan", "tls": False}),
    ("site", {"host": "print.lan", "tls": False, "redirect": "printer.lan"}),
    ("site", {"host": "wiki.example.com", **STAFF}),
    ("site", {"host": "locked.example.com", "basicAuth": {"secret": "gone"}}),
    (None, {"host": "held.example.com", "errorPage": "soon", **HOLD, **STAFF}),
    ("api", {"host": "shop.example.com", "path": "/v1.0/", "stripPrefix": True}),
    ("api", {"host": "shop.example.com", "path": "/my.app/", "stripPrefix": True, "appendSlash": True}),
    ("site", {"host": "office.example.com", **OFFICE}),
    ("site", {"host": "vault.example.com", "responseHeaders": HEADERS, **OFFICE, **STAFF}),
    ("site", {"host": "headers.example.com", "responseHeaders": HEADERS | {"server": ""}}),
    ("site", {"host": "many.example.com", "responseHeaders": LARGEST_HEADERS}),
    ("grpc", {"host": "rpc.example.com", "http2": True}),
    (None, {"host": "down.example.com", "errorPage": AWKWARD}),
    (None, {"host": "large.example.com", "errorPage": LARGEST_PAGE}),
]


class Echo(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.path == "/hang-up":
            self.close_connection = True
            return
        if self.path == "/bad-gateway":
            self.send_error(502)
            return
        if self.path == "/download":
            head = b"HTTP/1.1 200 OK\r\nServer: echo\r\nCache-Control: public\r\nContent-Length: 500000\r\n\r\n"
            self.wfile.write(head + b"x" * 500_000)
            return
        headers = {name.lower(): ",".join(self.headers.get_all(name)) for name in self.headers}
        body = json.dumps({"job": self.server.job, "path": self.path, **headers}).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    def log_message(self, *_):
        pass


def a_route(fields, port):
    backends = [{"job": "b/primary/j", "node": "a", "address": "127.0.0.1", "port": port}] if port else []
    spec = RouteSpec.model_validate({"bundle": "b", "job": "j", "backends": backends, **fields})
    certificate = StoredCertificate(id="own", digest="d", issuer="CA", not_before=0, not_after=1)
    users = Users(names=tuple(PASSWORDS), revision="1") if spec.basic_auth else None
    status = RouteStatus(certificate=certificate if spec.has_tls else None, users=users)
    name = route_name(spec.claim)
    return Route(Ref("route", name, "default"), name, 1, 1, spec, status)


def free_ports(count):
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextmanager
def running(directory, proxy, ports, routes, **edge):
    """Run a proxy with the files that the server would send, changed only so that it listens on loopback."""
    spec = EdgeSpec.model_validate({"nodes": "", **edge})
    edges = [SimpleNamespace(deleting=False, spec=spec, status=EdgeStatus(thumbprint="thumb"))]
    reader = SimpleNamespace(list_all=lambda kind: edges if kind is Edge else routes)
    job = SimpleNamespace(proxy=proxy, requirements=SimpleNamespace(host_ports=[f"{port}/tcp" for port in ports]))
    table = json.loads(json.dumps(read_table(job, reader)))
    for file in proxy_files(table, lambda *key: SECRETS.get(key)):
        text = on_loopback(file.text, ports[0]) if file.path == CONFIG else file.text
        (directory / file.path).parent.mkdir(exist_ok=True)
        (directory / file.path).write_bytes(text.encode())
    proxies.prepare(directory)
    with subprocess.Popen(command_of("haproxy" if proxy == "http" else "nginx"), cwd=directory) as process:
        try:
            until(lambda: proxies._serves(directory, table["revision"]) or process.poll() is not None)
            assert process.poll() is None, "the proxy has refused its configuration"
            yield
        finally:
            process.terminate()


def on_loopback(config, port):
    config = config.replace("bind :", "bind 127.0.0.1:").replace(f"listen {port}", f"listen 127.0.0.1:{port}")
    if (modules := os.environ.get("RMCTL_NGINX_MODULES")) is not None:  # the installed modules are for another version
        config = config.replace("/etc/nginx/modules-enabled/*-stream.conf", f"{modules}/*.conf")
    return config.replace("[::]", "[::1]")


@pytest.fixture(scope="module")
def jobs():
    """The port of each backend."""
    ports = {None: None}
    with ExitStack() as stack:
        for name in ("site", "shop", "api", "v2", "apps"):
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Echo))
            server.job, ports[name] = name, server.server_port
            server.handle_error = lambda *_: None  # a health check ends with a reset
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
        shout = grpc.stream_stream_rpc_method_handler(lambda requests, _: (each.upper() for each in requests))
        rpc = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("test", {"Shout": shout})])
        ports["grpc"] = rpc.add_insecure_port("127.0.0.1:0")
        rpc.start()
        stack.callback(rpc.stop, 0)
        yield ports


@pytest.fixture(scope="module")
def edge(tmp_path_factory, jobs):
    """One HAProxy with every kind of route, filled up to the limit with the longest hosts and paths."""
    longest = "x" * 49 + ("." + "y" * 49) * 4
    routes = [a_route(fields, jobs[job]) for job, fields in ROUTES]
    hosts = [f"{number:03}{longest}" for number in range(MAX_HOSTS - len(routes))]
    routes += [a_route({"host": host, "path": "/" + "z" * 199, "tls": False}, None) for host in hosts]
    http, https = ports = free_ports(2)
    trusted = [BALANCER, "2001:db8::/32", *(f"10.{number}.0.0/16" for number in range(200))]
    directory = tmp_path_factory.mktemp("edge")
    with running(directory, "http", ports, routes, ipv6=True, trustedProxies=trusted):
        yield SimpleNamespace(http=http, https=https, directory=directory)


def connect(edge, host, *, secure=True, address="127.0.0.1", source=None):
    target = address, edge.https if secure else edge.http
    connection = HTTPConnection(host)
    connection.sock = socket.create_connection(target, TIMEOUT_SECONDS, source and (source, 0))
    if secure:
        connection.sock = ssl.create_default_context(cadata=CHAIN).wrap_socket(connection.sock, server_hostname=host)
    return connection


def send(connection, path="/", headers=None):
    connection.request("GET", path, headers=headers or {})
    response = connection.getresponse()
    body = response.read().decode()
    seen = json.loads(body) if response.status == 200 and body.startswith("{") else {}
    return SimpleNamespace(status=response.status, headers=response.headers, body=body, seen=seen)


def get(edge, host, path="/", headers=None, **how):
    connection = connect(edge, host, **how)
    try:
        return send(connection, path, headers)
    finally:
        connection.close()


def login(user, password):
    return {"Authorization": f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"}


@pytest.mark.parametrize(
    ("host", "path", "job"),
    [
        ("shop.example.com", "/", "shop"),
        ("shop.example.com", "/api", "api"),
        ("shop.example.com", "/api?q=1", "api"),
        ("shop.example.com", "/api/v20", "api"),
        ("shop.example.com", "/api/v2", "v2"),
        ("shop.example.com", "/api/v2/x", "v2"),
        ("shop.example.com", "/apiary", "shop"),
        ("shop.example.com", "/API", "shop"),
        ("example.com", "/api", "site"),
        ("any.apps.example.com", "/", "apps"),
        ("any.apps.example.com", "/api/x", "api"),
        ("exact.apps.example.com", "/api/x", "shop"),
        ("only.apps.example.com", "/-f/.if/~@/x", "api"),
        ("only.apps.example.com", "/", None),
    ],
)
def test_the_exact_host_and_the_longest_path_win(edge, host, path, job):
    response = get(edge, host, path)
    expected = (200, job, path) if job else (404, None, None)
    assert (response.status, response.seen.get("job"), response.seen.get("path")) == expected


@pytest.mark.parametrize(
    ("host", "job"),
    [
        ("SHOP.example.com.:443", "api"),
        ("apps.example.com", None),
        ("a.b.apps.example.com", None),
        ("any.apps.example.com.evil.org", None),
        (route_name("shop.example.com/api"), None),
        (route_name("*.apps.example.com"), None),
    ],
)
def test_a_host_header_reaches_only_the_routes_that_cover_it(edge, host, job):
    response = get(edge, "example.com", "/api", {"Host": host})
    assert (response.status, response.seen.get("job")) == (200 if job else 404, job)


@pytest.mark.parametrize(
    ("host", "secure", "location"),
    [
        ("shop.example.com", False, "https://shop.example.com:{https}"),
        ("any.apps.example.com", False, "https://any.apps.example.com:{https}"),
        ("wiki.example.com", False, "https://wiki.example.com:{https}"),
        ("www.example.com", False, "https://www.example.com:{https}"),
        ("www.example.com", True, "https://example.com:{https}"),
        ("old.example.com", True, "https://example.org"),
        ("print.lan", False, "http://printer.lan:{http}"),
    ],
)
def test_a_redirect_keeps_the_path_and_the_query(edge, host, secure, location):
    response = get(edge, host, "/api/a%20b?c=d", secure=secure)
    assert (response.status, response.headers["Location"]) == (308, location.format(**vars(edge)) + "/api/a%20b?c=d")


def test_a_host_without_tls_is_served_over_http_only(edge):
    assert get(edge, "printer.lan", secure=False).seen["x-forwarded-proto"] == "http"
    with pytest.raises(ssl.SSLError, match="UNRECOGNIZED_NAME"):
        connect(edge, "printer.lan")


@pytest.mark.parametrize("host", ["www.example.com", "wiki.example.com", "only.apps.example.com", "office.example.com"])
def test_no_setting_gets_in_the_way_of_a_challenge(edge, host):
    assert get(edge, host, "/.well-known/acme-challenge/token", secure=False).body == "token.thumb"


@pytest.mark.parametrize("user", PASSWORDS)
def test_a_user_gets_in_and_the_job_does_not_see_the_password(edge, user):
    response = get(edge, "wiki.example.com", headers=login(user, PASSWORDS[user]))
    assert (response.status, "authorization" in response.seen) == (200, False)
    assert "s3cret" not in (edge.directory / CONFIG).read_text()


@pytest.mark.parametrize("host", ["wiki.example.com", "held.example.com"])
@pytest.mark.parametrize("headers", [{}, login("alice", "S3CRET"), login("bob", "s3cret"), {"Authorization": ""}])
def test_anyone_else_is_asked_for_a_password(edge, host, headers):
    response = get(edge, host, "//admin", headers)
    assert (response.status, response.headers["WWW-Authenticate"]) == (401, 'Basic realm="rmctl"')


def test_a_route_whose_secret_is_gone_lets_nobody_in(edge):
    assert get(edge, "locked.example.com", headers=login("alice", "s3cret")).status == 503


def test_a_route_without_basic_auth_passes_the_header_on(edge):
    assert get(edge, "example.com", headers={"Authorization": "Bearer x"}).seen["authorization"] == "Bearer x"


@pytest.mark.parametrize(
    ("host", "page"), [("down", AWKWARD), ("large", LARGEST_PAGE), ("held", "soon")], ids=["awkward", "large", "held"]
)
def test_an_error_page_is_served_verbatim(edge, host, page):
    response = get(edge, f"{host}.example.com", headers=login("alice", "s3cret"))
    assert (response.status, response.headers["Content-Type"], response.body) == (503, "text/html; charset=utf-8", page)


@pytest.mark.parametrize(
    ("path", "stripped"),
    [("/v1.0", "/"), ("/v1.0/", "/"), ("/v1.0?q=/v1.0", "/?q=/v1.0"), ("/v1.0/v1.0/a%2Fb?c", "/v1.0/a%2Fb?c")],
)
def test_a_prefix_is_stripped_once(edge, path, stripped):
    seen = get(edge, "shop.example.com", path, {"X-Forwarded-Prefix": "/other"}).seen
    assert (seen["job"], seen["path"], seen["x-forwarded-prefix"]) == ("api", stripped, "/v1.0")


@pytest.mark.parametrize("query", ["", "?", "?a=b%20c&d=/", "?//other.example.org/%0d%0aA:b"])
def test_a_slash_is_appended_before_the_query_without_naming_a_host(edge, query):
    response = get(edge, "shop.example.com", f"/my.app{query}", {"X-Forwarded-Host": "other.example.org"})
    assert (response.status, response.headers["Location"]) == (308, f"/my.app/{query}")


@pytest.mark.parametrize(
    ("path", "job", "seen"),
    [
        ("/my.app/", "api", "/"),
        ("/my.app/my.app?q", "api", "/my.app?q"),
        ("/my.apple", "shop", "/my.apple"),
        ("//my.app", "shop", "/my.app"),  # the backend's HTTP server merges the slashes
    ],
)
def test_no_other_path_gets_a_slash(edge, path, job, seen):
    response = get(edge, "shop.example.com", path)
    assert (response.status, response.seen.get("job"), response.seen.get("path")) == (200, job, seen)


@pytest.mark.parametrize(
    ("source", "named", "status"),
    [
        ("127.0.0.3", "192.0.2.1", 200),
        ("127.0.0.1", CLIENT, 403),
        (BALANCER, CLIENT, 200),
        (BALANCER, "2001:db8::1", 200),
        (BALANCER, "2001:db9::1", 403),
        (BALANCER, f"{CLIENT}, 192.0.2.1", 403),
        (BALANCER, "unknown", 403),
    ],
)
def test_only_clients_from_the_allowed_networks_get_in(edge, source, named, status):
    headers = {"X-Forwarded-For": named, "X-Real-IP": CLIENT}
    assert get(edge, "office.example.com", "/", headers, source=source).status == status


@pytest.mark.parametrize("secure", [True, False])
def test_the_path_of_challenges_does_not_lead_past_the_allowed_networks(edge, secure):
    assert get(edge, "office.example.com", "/.well-known/acme-challenge/a/b", secure=secure).status == 403


def test_response_headers_are_sent_verbatim_and_replace_the_jobs_own(edge):
    headers = get(edge, "headers.example.com", "/download").headers
    assert {name.title(): ",".join(headers.get_all(name)) for name in headers} == HEADERS | {"Content-Length": "500000"}
    assert get(edge, "example.com", "/download").headers["Cache-Control"] == "public"


@pytest.mark.parametrize(
    ("source", "secure", "status"), [("127.0.0.1", True, 403), ("127.0.0.3", False, 308), ("127.0.0.3", True, 401)]
)
def test_the_edges_own_responses_have_the_headers_too(edge, source, secure, status):
    response = get(edge, "vault.example.com", source=source, secure=secure)
    assert (response.status, response.headers["X-Text"]) == (status, HEADERS["X-Text"])


def test_the_largest_headers_fit_beside_a_large_body(edge):
    response = get(edge, "many.example.com", "/download", {"Cookie": "c" * 60_000})
    assert {name: response.headers[name] for name in LARGEST_HEADERS} == LARGEST_HEADERS


def test_a_grpc_stream_passes_through(edge):
    credentials = grpc.ssl_channel_credentials(CHAIN.encode())
    options = [("grpc.ssl_target_name_override", "rpc.example.com"), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(f"127.0.0.1:{edge.https}", credentials, options) as channel:
        replies = channel.stream_stream("/test/Shout")(iter([b"a", b"b"]), timeout=TIMEOUT_SECONDS)
        assert list(replies) == [b"A", b"B"]


def test_only_a_trusted_proxy_may_name_the_client(edge):
    def forwarded(connection, headers):
        seen = send(connection, "/", headers).seen
        return [seen[name] for name in ("x-forwarded-for", "x-real-ip", "x-forwarded-proto", "x-forwarded-port")]

    claims = {"X-Forwarded-For": f"192.0.2.1, {CLIENT}", "X-Real-IP": "192.0.2.1", "X-Forwarded-Proto": "https"}
    stranger, balancer = (connect(edge, "printer.lan", secure=False, source=each) for each in ("127.0.0.1", BALANCER))
    assert forwarded(stranger, claims) == ["127.0.0.1", "127.0.0.1", "http", str(edge.http)]
    assert forwarded(balancer, claims) == [CLIENT, CLIENT, "https", "443"]
    assert forwarded(balancer, {"X-Forwarded-For": "2001:db8::1"})[:3] == ["2001:db8::1", "2001:db8::1", "http"]
    assert forwarded(balancer, {"X-Forwarded-For": "unknown"})[:3] == [BALANCER, BALANCER, "http"]
    stranger.close()
    balancer.close()


@pytest.mark.parametrize(("source", "status"), [(BALANCER, 200), ("127.0.0.1", 308)])
def test_a_trusted_proxy_that_terminates_tls_is_not_redirected(edge, source, status):
    assert get(edge, "example.com", "/", {"X-Forwarded-Proto": "https"}, secure=False, source=source).status == status


@pytest.mark.parametrize(("host", "secure"), [("example.com", True), ("printer.lan", False)])
def test_hosts_are_served_over_ipv6(edge, host, secure):
    assert get(edge, host, secure=secure, address="::1").seen["x-forwarded-for"] == "::1"


def test_the_proxy_reports_routes_without_a_backend_by_name(edge):
    down = proxies.find_hosts_without_backend(edge.directory)
    assert (len(down), {name for name in down if "xxx" not in name}) == (
        MAX_HOSTS - len(ROUTES) + 2,
        {"down.example.com", "large.example.com"},
    )


def test_by_default_the_edge_neither_listens_on_ipv6_nor_trusts_anyone(tmp_path, jobs):
    http, _ = ports = free_ports(2)
    edge = SimpleNamespace(http=http)
    with running(tmp_path, "http", ports, [a_route({"host": "printer.lan", "tls": False}, jobs["site"])]):
        seen = get(edge, "printer.lan", "/", {"X-Forwarded-For": CLIENT}, secure=False, source=BALANCER).seen
        assert seen["x-forwarded-for"] == BALANCER
        with pytest.raises(ConnectionRefusedError):
            connect(edge, "printer.lan", secure=False, address="::1")


def test_a_tcp_port_is_served_over_both_families(tmp_path, jobs):
    (port,) = free_ports(1)
    edge, listen = SimpleNamespace(http=port), f"{port}/tcp"
    with running(tmp_path, listen, [port], [a_route({"listen": listen}, jobs["site"])], ipv6=True):
        responses = [get(edge, "any", secure=False, address=address) for address in ("127.0.0.1", "::1")]
    assert [response.seen["job"] for response in responses] == ["site", "site"]


def test_a_udp_port_is_served_over_ipv6(tmp_path):
    (port,) = free_ports(1)
    with socket.socket(type=socket.SOCK_DGRAM) as job, socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as client:
        job.bind(("127.0.0.1", 0))
        job.settimeout(TIMEOUT_SECONDS)
        route = a_route({"listen": f"{port}/udp"}, job.getsockname()[1])
        with running(tmp_path, f"{port}/udp", [port], [route], ipv6=True):
            client.sendto(b"frame", ("::1", port))
            assert job.recv(100) == b"frame"


@pytest.mark.parametrize(("job", "http2"), [("grpc", False), ("site", True)])
def test_a_job_that_speaks_another_protocol_is_reported(tmp_path, jobs, job, http2):
    routes = [
        a_route({"host": "wrong.lan", "tls": False, "http2": http2}, jobs[job]),
        a_route({"host": "right.lan", "tls": False}, jobs["site"]),
    ]
    ports = free_ports(2)
    edge, down = SimpleNamespace(http=ports[0]), []
    with running(tmp_path, "http", ports, routes):
        for _ in range(5):
            assert get(edge, "wrong.lan", secure=False).status in (502, 503)
            down.append(proxies.find_hosts_without_backend(tmp_path))
    assert down == [(), (), (), (), ("wrong.lan",)]


def test_any_response_of_the_job_ends_the_report(tmp_path, jobs):
    ports = free_ports(2)
    edge, down = SimpleNamespace(http=ports[0]), []
    with running(tmp_path, "http", ports, [a_route({"host": "app.lan", "tls": False}, jobs["site"])]):
        for path in ("/hang-up", "/bad-gateway"):
            for _ in range(6):
                assert get(edge, "app.lan", path, secure=False).status == 502
            down.append(proxies.find_hosts_without_backend(tmp_path))
    assert down == [("app.lan",), ()]


def test_haproxy_has_no_warning_about_its_configuration(edge):
    result = subprocess.run(
        [command_of("haproxy")[0], "-c", "-f", CONFIG], cwd=edge.directory, capture_output=True, check=True
    )
    assert b"WARNING" not in result.stdout + result.stderr
