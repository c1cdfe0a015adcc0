"""Planned work behind the real HAProxy and keepalived, with an app that waits for its connections before it exits."""

from __future__ import annotations

import sys
from contextlib import closing, suppress

import pytest

from tests.support.lan import a_lan
from tests.support.traffic_clients import in_background
from tests.support.traffic_scenarios import FRONT, HOST, OWN
from tests.support.visitors import HANG_SECONDS, a_graceful_site, await_end, open_stream, visiting
from tests.support.waiting import until

pytestmark = [pytest.mark.needs("root", "ip", "haproxy", "keepalived"), pytest.mark.timeout(600)]
WAIT = ("--wait", "--timeout=120s")
ROUTE = f"route/{HOST}"


@pytest.fixture
def lan():
    with a_lan() as lan:
        lan.set_certificate("lan", HOST)
        yield lan


def serve(lan, **entry):
    """Return the holder of the edge's address. The job runs on the other edge node."""
    for name in "ab":
        lan.join(name, "edge=yes", addresses=(FRONT,))
    lan.apply("address", "front", {"ip": FRONT})
    lan.apply("edge", "edge", {"nodes": "edge=yes", "address": "front"}, *WAIT)
    (holder,) = until(lambda: lan.holders(FRONT), lambda holders: len(holders) == 1)
    lan.apply("bundle", "shop", a_graceful_site(1, node=other_than(holder), **entry), *WAIT)
    lan.wait(ROUTE, "Serving")
    return holder


def other_than(node):
    return "b" if node == "a" else "a"


def post(lan, seconds):
    connection = lan.connect(FRONT, HOST, HANG_SECONDS)
    connection.request("POST", f"/{seconds}")
    return closing(connection)


def count_takeovers(lan):
    return (lan.directory / "keepalived.log").read_text().count("Entering MASTER STATE")


def test_a_deploy_closes_only_the_streams_and_a_drain_leaves_no_connection_hanging(lan):
    holder = serve(lan)
    streams = [open_stream(lan, FRONT, path) for path in ("/socket", "/events")]
    with post(lan, 3) as short:
        lan.apply("bundle", "shop", a_graceful_site(2, node=other_than(holder)), *WAIT)
        assert short.getresponse().status == 200
    assert "ConnectionsCut" not in lan.ok("events")
    for stream in streams:
        await_end(stream)
    takeovers = count_takeovers(lan)
    lan.ok("restart", "node-service/rmctl-edge", *WAIT)
    assert count_takeovers(lan) == takeovers > 0
    websocket = open_stream(lan, FRONT, "/socket")
    with post(lan, 4) as short, post(lan, 600) as endless, closing(lan.connect(FRONT, HOST)) as idle:
        lan.ok("drain", holder, *WAIT)
        assert short.getresponse().status == 200
        with suppress(ConnectionError):  # HAProxy 3.2 closes the connection without a response
            assert endless.getresponse().status == 502
        for stream in (websocket, idle.sock):
            await_end(stream)
    assert lan.holders(FRONT) == [other_than(holder)]


@pytest.mark.night
@pytest.mark.needs("nginx", "nginx-stream")
def test_a_restart_a_drain_and_a_removed_label_fail_no_request(lan):
    first = serve(lan, routes=[OWN, {"listen": "7000/tcp"}])
    lan.wait("route/7000-tcp", "Serving")

    def move(*command):
        port = lan.connect(f"{FRONT}:7000", timeout=HANG_SECONDS).sock
        stream = open_stream(lan, FRONT, "/socket")
        lan.ok(*command)
        await_end(port)
        await_end(stream)
        visitors.await_more()

    with visiting(lan, FRONT) as visitors:
        move("drain", first, *WAIT)
        lan.ok("uncordon", first)
        move("restart", "node-service/rmctl-edge", *WAIT)
        move("label", f"node/{lan.holders(FRONT)[0]}", "edge-")
    assert visitors.failures == {}


@pytest.mark.night
def test_a_request_that_begins_on_an_idle_connection_during_a_drain_gets_its_own_time(lan):
    holder = serve(lan)
    probe, *idle = (lan.connect(FRONT, HOST, HANG_SECONDS) for _ in range(3))

    def is_closed_after(connection, seconds):
        connection.request("POST", f"/{seconds}")
        response = connection.getresponse()
        assert response.read() == b"done"
        return response.will_close

    with post(lan, 600), in_background(lambda _stop: lan.ok("drain", holder, *WAIT)):
        until(lambda: is_closed_after(probe, 0))
        assert [is_closed_after(connection, 3.5) for connection in idle] == [True, True]


@pytest.mark.night
def test_a_restart_of_the_only_proxy_fails_no_request(lan):
    ip = lan.join("a", "edge=yes").ip
    lan.apply("edge", "edge", {"nodes": "edge=yes"})
    lan.apply("bundle", "shop", a_graceful_site(1), *WAIT)
    lan.wait(ROUTE, "Serving")
    with visiting(lan, ip) as visitors:
        lan.ok("restart", "node-service/rmctl-edge", *WAIT)
    assert visitors.failures == {}


@pytest.mark.night
def test_a_stale_node_takes_the_address_from_a_restarting_proxy_only_if_that_fails(lan):
    holder = serve(lan)
    lan.apply("bundle", "shop", a_graceful_site(1, node=holder), *WAIT)
    stale, takeovers = other_than(holder), count_takeovers(lan)
    until(lambda: lan.fetch(lan.machines[stale].ip, HOST)[0] == 200)
    lan.stop_agent(stale)
    lan.ok("wait", f"node/{stale}", "--for=jsonpath={.status.phase}=silent", "--timeout=120s")
    with visiting(lan, FRONT) as visitors:
        lan.ok("restart", "node-service/rmctl-edge", *WAIT)
    assert visitors.failures == {}
    assert count_takeovers(lan) == takeovers

    take_port = "import signal, socket; listener = socket.create_server(('', 81)); signal.pause()"
    lan.spawn(lan.machines[holder], sys.executable, "-c", take_port)
    with visiting(lan, FRONT) as visitors:
        lan.apply("edge", "edge", {"nodes": "edge=yes", "address": "front", "httpPort": 81})
        until(lambda: lan.holders(FRONT) == [stale])
    assert visitors.failures == {}


@pytest.mark.night
def test_a_request_is_logged_as_failed_if_its_node_loses_the_address(lan):
    holder = serve(lan)
    with post(lan, 30), open_stream(lan, FRONT, "/socket"):
        for process in [each for each in lan.machines[holder].processes() if each.name() == "keepalived"][:1]:
            process.terminate()
        log = until(lambda: lan.ok("logs", ROUTE), lambda text: "POST" in text and "/socket" in text)
    assert sorted(line.split()[3] for line in log.splitlines()) == ["101", "502"]
