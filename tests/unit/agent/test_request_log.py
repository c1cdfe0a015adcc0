"""HAProxy logs each route's requests, and the agent counts and filters them."""

from __future__ import annotations

import socket
import subprocess
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest

from rmctl.agent.jobs import proxies
from rmctl.agent.proxy_programs import command_of
from rmctl.controllers.providers.proxy_config import proxy_files
from rmctl.resources.records.requests import parse_requests, without_requests
from tests.support.waiting import until

APP = """
frontend app
    bind fd@{fd}
    http-request return status 500 if {{ path /broken }}
    http-request return status 200 content-type text/plain string ok
"""


def a_line(route="shop", *, at=1000.0, job="shop.primary.web", weight=1, status=200, ms=7, state="----", path="/"):
    fields = (f"rq {1_800_000_000_000 + round(at * 1000)}", route, f"{job}_0", weight, status, ms, 80, state)
    return " ".join(map(str, (*fields, f'192.0.2.1 GET "{path}"\n'))).encode()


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
        requests = until(lambda: list(parse_requests(read())), lambda logged: len(logged) >= 3)
        assert without_requests(read(), is_truncated=False) == b""
    assert [(each.route_uid, each.job, each.weight, each.status) for each in requests] == [
        ("shop", "shop.primary.web", 1, 200),
        ("shop", "shop.primary.web", 1, 500),
        ("down", "", 1, 503),
    ]
    assert requests[0].client_text == ('192.0.2.1 GET "/a#22b"' if shows_clients else "- GET -")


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
        *requests, _ = until(lambda: list(parse_requests(read())), lambda logged: logged[-1].route_uid == "down")
    served = [each.weight for each in requests if each.status == 200]
    assert [each.weight for each in requests if each.status == 500] == [1] * 20
    assert (1980 < sum(served) <= sent, len(served) < 1980) == (True, True)


def test_a_client_that_leaves_is_not_a_server_error():
    lines = a_line(status=503, state="CC--") + a_line(status=-1, ms=-1, state="CR--") + a_line(status=200, state="CD--")
    assert [each.status for each in parse_requests(lines + a_line(status=503, state="SC--"))] == [499, 499, 200, 503]


def test_a_proxys_notices_are_separated_from_its_requests():
    line = a_line(path="/private")
    output = line[20:] + b"[NOTICE] one\n" + line + b"[WARNING] " + line + b"two\n" + line[:-3]
    assert without_requests(output, is_truncated=True) == b"[NOTICE] one\n[WARNING] two\n"
    assert len(list(parse_requests(output))) == 2
