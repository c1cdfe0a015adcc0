"""Two servers on PostgreSQL behind HAProxy, which has an address of its own and closes idle connections."""

from __future__ import annotations

import base64
import signal
import ssl
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

import httpx
import pytest

from rmctl.cli.client.address import Address
from rmctl.cli.client.http import Access, Client
from rmctl.cli.errors import ServerRefused, Unreachable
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
    access: Access

    def client(self) -> closing[Client]:
        return closing(Client(Address("https", BALANCER, self.port), self.access, keepalive_seconds=0.2))

    def other_client(self, **headers: str) -> httpx.Client:
        return httpx.Client(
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
            yield Balanced(servers, ports, port, Access(token, str(servers.first.folder / "tls" / "ca.pem")))


def test_every_server_is_trusted_at_the_address_of_the_balancer(balanced: Balanced) -> None:
    pids = set()

    def ask() -> set[int]:
        with balanced.client() as client:
            pids.add(client.get("/apis/rmctl/v1/server")["pid"])
        return pids

    until(ask, lambda seen: seen == {process.popen.pid for process in balanced.servers.running.values()})


def test_a_name_that_the_certificate_lacks_leads_to_the_setting(balanced: Balanced) -> None:
    with haproxy("127.0.0.10", balanced.ports, idle_seconds=60) as port, pytest.raises(Unreachable) as refused:
        Client(Address("https", "127.0.0.10", port), balanced.access).get("/version")
    assert refused.value.hint.startswith("add 127.0.0.10 to the setting `publicNames` of every server")


@pytest.mark.parametrize(("host", "status"), [("fleet.example", 200), ("other.example", 403)])
def test_pages_open_under_a_public_name_only(balanced: Balanced, host: str, status: int) -> None:
    with balanced.other_client(Host=host) as client:
        assert client.get("/ui", follow_redirects=False).status_code == status


def test_a_followed_log_and_a_command_outlast_the_idle_timeout(balanced: Balanced) -> None:
    command = ["sh", "-c", f"sleep {2 * IDLE_SECONDS}; touch go; echo done; exit 7"]
    with balanced.client() as client, closing(client.stream(f"{JOB}/log", {"follow": "1"})) as lines:
        assert next(lines) == b"one\n"
        ran = client.send("POST", f"{JOB}/exec", {"command": command})
        assert (ran["code"], base64.b64decode(ran["stdout"]), next(lines)) == (7, b"done\n", b"two\n")


def test_a_client_that_asks_for_no_keepalives_gets_none_and_is_cut_off(balanced: Balanced) -> None:
    received = []
    with (
        balanced.other_client() as client,
        client.stream("GET", f"{JOB}/log?follow=1") as response,
        pytest.raises(httpx.TransportError),
    ):
        received.extend(response.iter_bytes())
    assert b"".join(received) in (b"one\ntw", b"one\ntwo\n")


def test_a_bad_keepalive_interval_is_refused(balanced: Balanced) -> None:
    with balanced.other_client(**{"Rmctl-Keepalive": "nan"}) as client:
        refused = client.get(f"{JOB}/log?follow=1").json()
    assert (refused["code"], refused["message"]) == (
        400,
        'Rmctl-Keepalive: expected seconds from 0.1 to 3600, got "nan"',
    )


def test_a_command_that_fails_after_the_first_keepalive_is_still_an_error(balanced: Balanced) -> None:
    """A stopped agent never responds."""
    agent = balanced.servers.first.agents["box"].popen
    agent.send_signal(signal.SIGSTOP)
    try:
        with balanced.client() as client, pytest.raises(ServerRefused, match="true may have run") as refused:
            client.send("POST", f"{JOB}/exec", {"command": ["true"], "timeoutSeconds": 0.1})
    finally:
        agent.send_signal(signal.SIGCONT)
    assert (refused.value.code, refused.value.reason) == (504, "Timeout")
