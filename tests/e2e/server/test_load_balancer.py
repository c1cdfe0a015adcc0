"""Two servers on PostgreSQL behind HAProxy, which has its own address and closes idle connections."""

from __future__ import annotations

import base64
import signal
import ssl
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import httpx2
import pytest

from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.http import ApiClient, ClientCredentials
from rmctl.cli.errors import ApiStatusError, Unreachable
from tests.support import postgres
from tests.support.fleet import SLEEPER
from tests.support.proxies import haproxy
from tests.support.servers import Servers, some_servers
from tests.support.waiting import until

pytestmark = [pytest.mark.needs("postgres", "haproxy")]
BALANCER = "127.0.0.9"
IDLE_SECONDS = 2
QUIET = SLEEPER.replace("NAME", "shop").replace(
    'command: [sleep, "1000"]',
    "command: [sh, -c, 'printf \"one\\ntw\"; until [ -e go ]; do sleep 0.1; done; echo o; exec sleep 1000']",
)
JOB = "/apis/rmctl/v1/namespaces/default/jobs/shop.primary.main"


class Balanced(NamedTuple):
    servers: Servers
    ports: list[int]
    port: int
    access: ClientCredentials

    def client(self) -> closing[ApiClient]:
        return closing(ApiClient(ServerAddress("https", BALANCER, self.port), self.access, keepalive_seconds=0.2))

    def other_client(self, **headers: str) -> httpx2.Client:
        return httpx2.Client(
            base_url=f"https://{BALANCER}:{self.port}",
            verify=ssl.create_default_context(cafile=self.access.authority),
            headers={"Authorization": f"Bearer {self.access.token}", **headers},
            timeout=60,
            trust_env=False,
        )


@pytest.fixture(scope="module")
def balanced() -> Iterator[Balanced]:
    with some_servers(postgres.shared().create(), "ab") as servers:
        ports = []
        for name, fleet in servers.fleets.items():
            fleet.environment["RM_SERVER_PUBLICNAMES"] = f"{BALANCER},fleet.example"
            servers.start(name, "--http", "https://127.0.0.1:0")
            with servers.client(name) as client:
                listeners = client.get("http://localhost/apis/rmctl/v1/server").json()["listeners"]
            ports.append(int(listeners[1].rpartition(":")[2]))
        servers.add_agent("box")
        assert servers.first.rmctl("apply", "-f", "-", "--wait", stdin=QUIET).code == 0
        token = servers.first.rmctl("config", "token", "ana", "--role", "admin").out.strip()
        with haproxy(BALANCER, ports, idle_seconds=IDLE_SECONDS) as port:
            yield Balanced(
                servers, ports, port, ClientCredentials(token, str(servers.first.directory / "tls" / "ca.pem"))
            )


def test_every_server_certificate_is_valid_for_the_load_balancer_address(balanced: Balanced) -> None:
    pids = set()

    def collect_pids() -> set[int]:
        with balanced.client() as client:
            pids.add(client.get("/apis/rmctl/v1/server")["pid"])
        return pids

    until(collect_pids, lambda seen: seen == {process.popen.pid for process in balanced.servers.running.values()})


def test_a_name_missing_from_the_certificate_suggests_the_public_names_setting(balanced: Balanced) -> None:
    with haproxy("127.0.0.10", balanced.ports, idle_seconds=60) as port, pytest.raises(Unreachable) as raised:
        ApiClient(ServerAddress("https", "127.0.0.10", port), balanced.access).get("/version")
    assert raised.value.hint.startswith("add 127.0.0.10 to the `publicNames` setting on every server")


@pytest.mark.parametrize(("host", "status"), [("fleet.example", 200), ("other.example", 403)])
def test_the_web_ui_is_served_only_under_a_public_name(balanced: Balanced, host: str, status: int) -> None:
    with balanced.other_client(Host=host) as client:
        assert client.get("/ui", follow_redirects=False).status_code == status


def test_a_followed_log_and_a_command_outlast_the_idle_timeout(balanced: Balanced) -> None:
    command = ["sh", "-c", f"sleep {2 * IDLE_SECONDS}; touch go; echo done; exit 7"]
    with balanced.client() as client, closing(client.stream(f"{JOB}/log", {"follow": "1"})) as lines:
        assert next(lines) == b"one\n"
        result = client.send("POST", f"{JOB}/exec", {"command": command})
        assert (result["code"], base64.b64decode(result["stdout"]), next(lines)) == (7, b"done\n", b"two\n")


def test_a_client_that_does_not_request_keepalives_is_disconnected(balanced: Balanced) -> None:
    received = []
    with (
        balanced.other_client() as client,
        client.stream("GET", f"{JOB}/log?follow=1") as response,
        pytest.raises(httpx2.TransportError),
    ):
        received.extend(response.iter_bytes())
    assert b"".join(received) in (b"one\ntw", b"one\ntwo\n")


def test_an_invalid_keepalive_interval_is_rejected(balanced: Balanced) -> None:
    with balanced.other_client(**{"Rmctl-Keepalive": "nan"}) as client:
        status = client.get(f"{JOB}/log?follow=1").json()
    assert (status["code"], status["message"]) == (
        400,
        'Rmctl-Keepalive: expected a number of seconds from 0.1 to 3600, got "nan"',
    )


def test_a_command_that_fails_after_the_first_keepalive_is_still_an_error(balanced: Balanced) -> None:
    """A stopped agent never responds."""
    agent = balanced.servers.first.agents["box"].popen
    agent.send_signal(signal.SIGSTOP)
    try:
        with balanced.client() as client, pytest.raises(ApiStatusError, match="true may have run") as raised:
            client.send("POST", f"{JOB}/exec", {"command": ["true"], "timeoutSeconds": 0.1})
    finally:
        agent.send_signal(signal.SIGCONT)
    assert (raised.value.code, raised.value.reason) == (504, "Timeout")
