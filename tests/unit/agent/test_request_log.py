"""HAProxy logs each route's requests, and the agent counts and filters them."""

from __future__ import annotations

import socket
import subprocess
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest

from rmctl.agent.edge import open_requests, proxies, sessions
from rmctl.agent.edge import request_log as requests
from rmctl.agent.edge.open_requests import OpenRequests
from rmctl.agent.edge.request_log import RequestCounter, read_route
from rmctl.agent.logs import reading as logs
from rmctl.agent.proxy_programs import command_of
from rmctl.agent.shim.output import Writer
from rmctl.api.proto.responses import parse_edge_report
from rmctl.controllers.providers import proxy_log
from rmctl.controllers.providers.proxy_config import proxy_files
from rmctl.resources.records.requests import parse_requests, without_requests
from rmctl.resources.records.responses import EdgeReport, InstanceResponses, Tally
from tests.support.request_lines import START, a_line
from tests.support.waiting import TIMEOUT_SECONDS, until

APP = """
frontend app
    bind fd@{fd}
    http-request return status 500 if {{ path /broken }}
    http-request return status 200 content-type text/plain string ok
"""


@contextmanager
def an_edge(directory, *, shows_clients=True):
    """Run the generated configuration. Yields a function that sends a request, and one that reads the log."""
    with socket.create_server(("127.0.0.1", 0)) as app, (directory / "output").open("wb") as output:
        endpoint = f"127.0.0.1:{app.getsockname()[1]}"
        table = {"proxy": "http", "ports": [1, 2], "thumbprint": "", "revision": "7"}
        table["routes"] = {"shop.example.com": {"backends": [endpoint]}, "down.example.com": {"backends": []}}
        logged = {
            "shop.example.com": {"uid": "shop", "jobs": {endpoint: "shop.primary.web"}},
            "down.example.com": {"uid": "down", "jobs": {}},
        }
        for file in proxy_files(table | {"log": {"showsClients": shows_clients, "routes": logged}}, lambda *_: None):
            (directory / file.path).write_text(file.text.replace("bind :", "bind unix@port"))
        with (directory / "proxy.conf").open("a") as config:
            config.write(APP.format(fd=app.fileno()))
        options = {"cwd": directory, "stdout": output, "pass_fds": [app.fileno()]}
        with subprocess.Popen(command_of("haproxy"), **options) as haproxy, closing(HTTPConnection("edge")) as client:

            def send(path, host="shop.example.com"):
                if client.sock is None:
                    client.sock = socket.socket(socket.AF_UNIX)
                    client.sock.connect(str(directory / "inner.sock"))
                client.request("GET", path, headers={"Host": host, "X-Real-IP": "192.0.2.1"})
                client.getresponse().read()

            try:
                until(lambda: proxies.find_hosts_without_backend(directory))
                yield send, (directory / "output").read_bytes
            finally:
                haproxy.terminate()


@pytest.mark.needs("haproxy")
@pytest.mark.parametrize("shows_clients", [True, False])
def test_haproxy_logs_the_requests_of_routes_without_their_query(tmp_path, shows_clients):
    with an_edge(tmp_path, shows_clients=shows_clients) as (send, read):
        send("/", "unknown.example.com")
        send('/a"b?token=secret')
        send("/broken")
        send("/", "down.example.com")
        lines = until(lambda: list(parse_requests(read())), lambda logged: len(logged) >= 3)
        assert without_requests(read(), is_truncated=False) == b""
    assert [(each.route_uid, each.job, each.weight, each.status) for each in lines] == [
        ("shop", "shop.primary.web", 1, 200),
        ("shop", "shop.primary.web", 1, 500),
        ("down", "", 1, 503),
    ]
    assert not lines[0].is_late
    assert lines[0].client_text == ('192.0.2.1 GET "/a#22b"' if shows_clients else "- GET -")


@pytest.mark.needs("haproxy")
def test_a_busy_route_logs_every_error_and_a_sample_whose_weights_add_up(tmp_path):
    with an_edge(tmp_path) as (send, read):
        for number in range(2000):
            send("/" if number % 100 else "/broken")
        sent = 1980
        while b"/last" not in read():  # the next line carries the weight of those that were left out
            send("/last")
            sent += 1
        send("/", "down.example.com")
        *lines, _ = until(lambda: list(parse_requests(read())), lambda logged: logged[-1].route_uid == "down")
    served = [each.weight for each in lines if each.status == 200]
    assert [each.weight for each in lines if each.status == 500] == [1] * 20
    assert (1980 < sum(served) <= sent, len(served) < 1980) == (True, True)


@pytest.mark.needs("haproxy")
def test_the_agent_sees_closed_ports_waiting_requests_and_clients_that_have_left(tmp_path, monkeypatch):
    monkeypatch.setattr(open_requests, "PROMPT_SECONDS", 2)  # ages are in whole seconds, so this may be just over one
    monkeypatch.setattr(proxy_log, "PROMPT_SECONDS", 0.5)
    with ExitStack() as stack:
        app, front = (stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2))
        app.settimeout(TIMEOUT_SECONDS)
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{app.getsockname()[1]}"
        logged = {"uid": "shop", "jobs": {endpoint: "web"}, "instances": {endpoint: "new"}, "lineup": "x"}
        table = {"proxy": "http", "ports": [1, 2], "thumbprint": "", "revision": "7"}
        table["routes"] = {"shop.example.com": {"backends": [endpoint], "plain": True}}
        table["log"] = {"showsClients": True, "routes": {"shop.example.com": logged}}
        table["checks"] = {"aa": endpoint, "bb": f"127.0.0.1:{closed.getsockname()[1]}"}
        for file in proxy_files(table, lambda *_: None):
            text = file.text.replace("bind :1", f"bind fd@{front.fileno()}").replace("bind :", "bind unix@port")
            (tmp_path / file.path).write_text(text)
        output = stack.enter_context((tmp_path / "output").open("wb"))
        options = {"cwd": tmp_path, "stdout": output, "pass_fds": [front.fileno()]}
        stack.callback(stack.enter_context(subprocess.Popen(command_of("haproxy"), **options)).terminate)
        until(lambda: sessions.read_checks(tmp_path), lambda checks: checks == {"aa": True, "bb": False})

        def send(path):
            client = stack.enter_context(socket.create_connection(front.getsockname()))
            client.sendall(b"GET %s HTTP/1.1\r\nHost: shop.example.com\r\n\r\n" % path)
            while True:
                with suppress(ConnectionResetError):  # a delayed health check
                    if (accepted := stack.enter_context(app.accept()[0])).recv(4096):
                        return client, accepted

        (impatient, first), (_, second) = send(b"/left"), send(b"/stayed")
        impatient.shutdown(socket.SHUT_WR)  # to the edge, this looks like a close
        inspected = until(
            lambda: open_requests.inspect_open_requests(tmp_path), lambda seen: seen and 2 in seen.waiting.values()
        )
        sample = RequestCounter(0).sample(tmp_path / "logs", inspected.listed_at + 8, inspected)
        assert parse_edge_report(sample)[:3] == ({"shop": [InstanceResponses("x", "new", 2, 0, 2)]}, True, {"new": 8})
        for accepted in (first, second):
            accepted.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        assert impatient.recv(4096).startswith(b"HTTP/1.1 200 ")
        lines = until(lambda: list(parse_requests((tmp_path / "output").read_bytes())), lambda seen: len(seen) == 2)
    assert {each.client_text.split()[-1]: each.status for each in lines} == {'"/left"': 499, '"/stayed"': 200}
    assert [each.is_late for each in lines] == [True, True]


def test_a_client_that_leaves_is_not_a_server_error():
    lines = a_line(status=503, state="CC--") + a_line(status=-1, ms=-1, state="CR--") + a_line(status=200, state="CD--")
    assert [each.status for each in parse_requests(lines + a_line(status=503, state="SC--"))] == [499, 499, 499, 503]


@pytest.mark.parametrize("state", ["CD--", "cD--", "CL--", "SD--", "sD--", "KD--"])
def test_a_response_that_broke_off_is_not_a_success(state):
    lines = b"".join(a_line(status=status, state=state) for status in (200, 101, 500))
    assert [each.status for each in parse_requests(lines)] == [499, 101, 500]


def test_a_proxys_notices_are_separated_from_its_requests():
    line = a_line(path="/private")
    output = line[20:] + b"[NOTICE] one\n" + line + b"[WARNING] " + line + b"two\n" + line[:-3]
    assert without_requests(output, is_truncated=True) == b"[NOTICE] one\n[WARNING] two\n"
    assert len(list(parse_requests(output))) == 2


def a_log(directory, instance="one", keep=1 << 20):
    facts = {"uid": "proxy", "instance": instance, "attempt": 1}
    return Writer(str(directory), {"folder": str(directory / "logs"), "keep": keep, "facts": facts, "secrets": []})


def summary(counts):
    return {(each.route_uid, each.job): list(each.by_status_class) for each in counts}


def test_each_request_is_counted_once_across_samples_files_and_instances(tmp_path):
    counter, first, line = RequestCounter(START), a_log(tmp_path, keep=8000), a_line(weight=3)
    first.write(a_line(at=-1) + line * 20 + line[:30])
    counter.sample(tmp_path / "logs", START + 10)
    first.write(line[30:] + line * 29 + a_line("blog", job="blog.primary.web", status=502))
    a_log(tmp_path, "two").write(a_line(status=101, ms=90_000))
    sample = counter.sample(tmp_path / "logs", START + 20)
    assert summary(sample.totals) == {("shop", ""): [1, 150, 0, 0, 0], ("blog", ""): [0, 0, 0, 0, 1]}
    shop = next(each for each in sample.recent if each.job == "shop.primary.web")
    assert (list(shop.by_duration), shop.milliseconds) == ([0, 150] + [0] * 11, 1050)
    assert (sample.recent_seconds, sample.incomplete) == (20, False)

    later = counter.sample(tmp_path / "logs", START + 80)
    assert (summary(later.totals), summary(later.recent), later.recent_seconds) == (summary(sample.totals), {}, 60)
    assert summary(counter.sample(tmp_path / "logs", START + 90_000).totals) == {}


def test_responses_are_counted_per_instance_and_lineup_unless_the_agent_is_old(tmp_path):
    counter, log = RequestCounter(START), a_log(tmp_path, keep=8000)
    log.write(a_line(tag=":x:old", weight=3) + a_line(tag=":y:old", status=404) + a_line(tag=":y:new", status=500))
    counter.sample(tmp_path / "logs", START + 10)
    log.write(a_line(tag=":y:new", status=503, state="CH--") + a_line(job="", status=503))
    sample = counter.sample(tmp_path / "logs", START + 20)
    sample.by_instance.add(route_uid="shop", instance="impossible", requests=1, errors=2)
    rows = [("x", "old", 3, 0), ("y", "new", 2, 1, 1), ("y", "old", 1, 0, 0, 0, 0, 0, 1)]
    assert parse_edge_report(sample) == EdgeReport({"shop": [InstanceResponses(*row) for row in rows]}, seconds=20)
    sample.counts_instances = False
    assert parse_edge_report(sample) == EdgeReport({"shop": [InstanceResponses("", "", 6, 1)]}, False, seconds=20)


def test_an_instance_is_counted_from_its_first_request_if_reloads_have_hidden_it(tmp_path):
    line = a_line(tag=":x:new")
    a_log(tmp_path).write(line)
    counter = RequestCounter(START)
    counter.sample(tmp_path / "logs", START + 10)
    reloaded = OpenRequests(instances=frozenset({"new"}), listed_at=START + 35)
    sample = counter.sample(tmp_path / "logs", START + 40, reloaded)
    assert sample.counted_seconds == {"new": START + 40 - next(parse_requests(line)).at}


@pytest.mark.parametrize("while_reloading", [None, OpenRequests(listed_at=START + 1)])
def test_an_instance_is_not_counted_while_a_slow_proxy_is_loading_it(tmp_path, while_reloading):
    counter = RequestCounter(START)
    counter.sample(tmp_path / "logs", START + 20, while_reloading)
    loaded = OpenRequests(instances=frozenset({"new"}), listed_at=START + 1)
    assert counter.sample(tmp_path / "logs", START + 22, loaded).counted_seconds == {"new": 2}


def count(tmp_path, lines):
    a_log(tmp_path, keep=80_000).write(b"".join(lines))
    listed = OpenRequests(instances=frozenset({"new"}), listed_at=START)
    return RequestCounter(START).sample(tmp_path / "logs", START + 40, listed)


def new(**fields):
    return a_line(tag=":x:new", **fields)


@pytest.mark.parametrize(
    ("line", "counts"),
    [
        (new(state="SD--"), {"errors": 1, "repeats": 1}),
        (new(state="SD--", status=413), {"others": 1}),
        (new(state="SD--", status=-1), {"others": 1}),
        (new(state="SD--", status=101, ms=60_000), {"others": 1}),
        (new(state="CD--"), {"others": 1}),
        (new(at=30, ms=9000), {"slow": 1}),
        (new(at=30, ms=9000, state="---L"), {"slow": 1, "late": 1}),
        (new(at=12, ms=9000, state="---L"), {"slow": 1}),
    ],
    ids=["broken off", "early 413", "lost 413", "WebSocket", "client left", "download", "late header", "warming up"],
)
def test_a_request_fails_only_through_its_job(tmp_path, line, counts):
    (row,) = parse_edge_report(count(tmp_path, [line])).routes["shop"]
    assert Tally.of([row]) == Tally(1, **counts)


@pytest.mark.parametrize(
    ("lines", "repeats"),
    [
        ([new(path="/a", status=500)] * 3 + [new(path="/b", status=500), new()], 3),
        ([new(status=500)] * 3 + [new()], 0),
        ([a_line(tag=":w:old")] + [new(status=500)] * 3, 0),
    ],
    ids=["one request always fails", "it sometimes succeeds", "the old version has served it"],
)
def test_one_clients_repeats_are_counted_only_for_a_request_that_never_succeeds(tmp_path, lines, repeats):
    rows = parse_edge_report(count(tmp_path, lines)).routes["shop"]
    assert [row.repeats for row in rows if row.instance == "new"] == [repeats]


@pytest.mark.parametrize(("errors", "has_peer", "repeats"), [(10, False, 10), (30, False, 0), (10, True, 0)])
def test_without_clients_names_a_lone_instances_minority_of_errors_may_be_repeats(tmp_path, errors, has_peer, repeats):
    lines = [new(status=500)] * errors + [new()] * 20 + [a_line(tag=":x:old")] * has_peer
    sample = count(tmp_path, [line.replace(b'192.0.2.1 GET "/"', b"- GET -") for line in lines])
    assert not sample.by_instance[0].HasField("repeats"), "as from an older agent"
    assert parse_edge_report(sample).routes["shop"][0].repeats == repeats


@pytest.mark.parametrize(("keep", "limit"), [(1 << 20, 1000), (4000, 1 << 20)], ids=["too much", "discarded"])
def test_a_sample_that_skips_lines_is_incomplete(tmp_path, monkeypatch, keep, limit):
    monkeypatch.setattr(logs, "MAX_CHUNK_BYTES", limit)
    monkeypatch.setattr(requests, "MAX_BYTES_PER_SAMPLE", limit)
    counter, log = RequestCounter(START), a_log(tmp_path, keep=keep)
    log.write(a_line())
    counter.sample(tmp_path / "logs", START + 10)
    log.write(a_line() * 200)
    assert counter.sample(tmp_path / "logs", START + 20).incomplete
    log.write(a_line())
    sample = counter.sample(tmp_path / "logs", START + 80)
    assert (sample.incomplete, summary(sample.recent)) == (False, {("shop", "shop.primary.web"): [0, 1, 0, 0, 0]})


@pytest.mark.parametrize("last_lines", [None, 0, 1, 30, 41])
def test_a_read_returns_whole_lines_of_one_route(tmp_path, monkeypatch, last_lines):
    monkeypatch.setattr(logs, "MAX_CHUNK_BYTES", 500)
    own = [a_line(path=f"/{number}") for number in range(40)]
    a_log(tmp_path, keep=12_000).write(b"".join(line + a_line("blog", path="/shop") for line in own))
    files, data, chunk = logs.list_files(tmp_path / "logs"), b"", logs.LogChunk(b"", "", at_end=False)
    while not chunk.at_end:
        chunk = read_route(files, "shop", chunk.position, 0.0, last_lines)
        data += chunk.data
    assert (len(files) > 1, data) == (True, b"".join(own if last_lines is None else own[max(0, 40 - last_lines) :]))
