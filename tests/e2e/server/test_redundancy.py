"""Two servers on one PostgreSQL database notice what would keep one from standing in for the other."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from rmctl.resources.durations import DAY
from rmctl.resources.instants import rfc3339
from tests.support import postgres
from tests.support.dated_authority import write_dated_authority
from tests.support.fleet import SLEEPER, Fleet
from tests.support.http_serving import a_document
from tests.support.job_streams import find_processes, start_client
from tests.support.mail_server import a_mail_server
from tests.support.restic import PASSWORD, create_repository, snapshots_in
from tests.support.servers import Servers, some_servers
from tests.support.stream_scenarios import a_long_sleep
from tests.support.waiting import until
from tests.support.wall_clock import WallClock
from tests.support.web_hook import a_hook

pytestmark = [pytest.mark.needs("postgres"), pytest.mark.timeout(300)]
JOB = "job/shop/primary/main"
TLS = ("--agents", "tls://127.0.0.1:0")


@pytest.fixture
def servers() -> Iterator[Servers]:
    with some_servers(postgres.shared().create(), "ab") as servers:
        for fleet in servers.fleets.values():
            fleet.environment["RM_SERVER_CADENCE_HEARTBEATSECONDS"] = "1"
        yield servers
        print(servers.describe())  # pytest shows this only after a failure


def run(fleet: Fleet, *args: str, stdin: str = "") -> str:
    result = fleet.rmctl(*args, stdin=stdin)
    assert result.code == 0, result.out + result.err
    return " ".join(result.out.split())


def doctor(fleet: Fleet) -> str:
    """It always fails, because the test database runs without fsync."""
    return " ".join(fleet.rmctl("doctor").out.split())


def apply_alert(fleet: Fleet, **spec) -> None:
    run(fleet, "apply", "-f", "-", stdin=json.dumps(a_document("alert", "ops", {"scope": "all", **spec})))


def overview(servers: Servers, name: str) -> str:
    with servers.client(name) as client:
        return client.get("http://localhost/ui/", headers={"Accept": "text/html"}).text


def address_of(fleet: Fleet, name: str) -> str:
    return run(fleet, "get", "servers", name, "-o", "jsonpath={.items[0].address}")


@pytest.mark.parametrize("failure", ["hang", pytest.param("kill", marks=pytest.mark.night)])
def test_a_lost_server_is_reported_and_everything_else_moves_to_the_other(servers: Servers, failure: str) -> None:
    a, b = servers.fleets.values()
    servers.start("a", *TLS)
    only_a = ("--server", address_of(a, "a"))
    a.agent("box", *only_a)
    run(a, "apply", "-f", "-", "--wait", stdin=SLEEPER.replace("NAME", "shop"))
    a.agent("late", *only_a)
    servers.start("b", *TLS)
    until(lambda: (a.directory / "agent.log").read_text().count("reconnecting to enable failover") == 2)
    a.agents["late"].popen.terminate()
    a.agents["late"].popen.wait()
    until(lambda: run(b, "get", "servers", "a", "-o", "jsonpath={.items[0].nodes}") == "1")
    assert "ok servers 2 running FAIL durability" in doctor(b)
    forwarded, direct = a_long_sleep(), a_long_sleep()

    with ExitStack() as stack:
        url, calls = stack.enter_context(a_hook())
        run(b, "secret", "set", "chat", "hook", stdin=url)
        client = stack.enter_context(start_client(b, "exec", JOB, "--", "sh", "-c", f"echo; exec sleep {forwarded}"))
        assert client.stdout.readline() == b"\n", "the command may start before its stream is forwarded"
        stack.enter_context(start_client(a, "exec", JOB, "--", "sleep", direct))
        until(lambda: find_processes(forwarded) and find_processes(direct))
        getattr(servers, failure)("a")

        both = f"unix:{a.directory}/rmctl.sock,unix:{b.directory}/rmctl.sock"
        run(b, "--server", both, "secret", "set", "chat", "other", stdin="text")
        a.restart_agent("late", *only_a)
        assert client.finish()[0] == 1
        assert failure == "kill" or "ending a forwarded stream" in (b.directory / "server.log").read_text()
        until(lambda: not find_processes(forwarded) and not find_processes(direct))
        assert "nothing was received" not in (a.directory / "agent.log").read_text()
        until(servers.nodes, lambda nodes: nodes == {"box": "b", "late": "b"})

        until(lambda: servers.states("b") == {"a": "lost", "b": "running"})
        apply_alert(b, to=[{"url": {"secret": "chat", "key": "hook"}}], after={"Lost": 0})
        assert calls.get(timeout=60)[1]["text"].startswith("rmctl: server/a Lost\n")

    message = "is lost: it has stopped renewing its lease; 1 server is running"
    assert "server/a False Lost" in run(b, "get", "resources", "--problems", "-o", "wide")
    assert "server/a False Lost" in run(b, "status", "-o", "wide")
    assert f"server/a {message}" in b.rmctl("server", "status").err
    assert run(b, "get", "servers", "--problems", "-o", "name") == "a"
    assert "server/a" not in run(b, "get", "resources", "-o", "name"), "scripts pass these names to other commands"
    assert run(b, "describe", "server", "a") == run(b, "why", "server/a")
    assert run(b, "why", "server/a") == (
        f"server/a {message}. Next: start it again or, if it is gone for good, run `rmctl delete server a`"
    )
    assert "warn servers 1 running; lost: a" in doctor(b)
    assert "rm_servers_lost 1.0" in run(b, "metrics")
    assert "<h1>Server a is lost" in overview(servers, "b")

    assert [b.rmctl("delete", "server", name).code for name in ("b", "c", "a", "a")] == [3, 3, 0, 3]
    assert "removed server a" in run(b, "events", "--for", "server/server")
    assert (servers.states("b"), "Server a" in overview(servers, "b")) == ({"b": "running"}, False)
    servers.resume("a") if failure == "hang" else servers.start("a", *TLS)
    until(lambda: servers.states("b"), lambda states: states == {"a": "running", "b": "running"})
    run(a, "server", "stop")
    assert servers.states("b") == {"a": "stopped", "b": "running"}
    assert "ok servers 1 running; stopped: a" in doctor(b)
    assert "server/" not in run(b, "get", "resources", "--problems")
    assert servers.errors() == []


@pytest.mark.night
def test_doctor_names_what_cannot_reach_a_server(servers: Servers) -> None:
    a, b = servers.fleets.values()
    servers.start("a", *TLS)
    address = address_of(a, "a")
    a.agent("box", "--server", address)
    servers.start("b", *TLS, *servers.configure("b", f'peerAddress = "{address}"\n'))
    findings = (
        f"warn peers a cannot reach b at {address}: another server responds there",
        "warn failover agents that can reach only one server: box;",
    )
    until(lambda: doctor(a), lambda text: all(finding in text for finding in findings), timeout=120)

    b.agent("far", "--capacity", "4")
    run(b, "cordon", "box")
    run(b, "apply", "-f", "-", "--wait", stdin=SLEEPER.replace("NAME", "shop"))
    assert "far is connected to server b, which this server cannot reach" in a.rmctl("logs", JOB).err


@pytest.mark.night
def test_doctor_names_the_server_that_has_yet_to_use_an_extended_ca(servers: Servers) -> None:
    a, b = servers.fleets.values()
    write_dated_authority(a.directory / "tls")
    for name in "ab":
        servers.start(name, *TLS)
    assert " authority " not in doctor(a)
    run(a, "config", "authority", "--extend")
    for name, remaining in (("a", "a, b"), ("b", "b")):
        finding = f"warn authority the CA was extended, but the old one is still in use on {remaining};"
        assert finding in doctor(a)
        assert finding in doctor(b)
        servers.kill(name)
        servers.start(name, *TLS)
    assert " authority " not in doctor(a) + doctor(b)


@pytest.mark.night
@pytest.mark.needs("cc")
def test_doctor_blames_a_wrong_clock_and_not_the_address(servers: Servers) -> None:
    a, b = servers.fleets.values()
    clock = WallClock()
    a.environment |= clock.environment
    for name in "ab":
        servers.start(name, *TLS)
    a.agent("box")
    run(b, "apply", "-f", "-", "--wait", stdin=SLEEPER.replace("NAME", "shop"))
    assert "warn clock" not in doctor(b)
    clock.set(rfc3339(time.time() + 730.5 * DAY))
    report = until(lambda: doctor(b), lambda text: "warn peers" in text)
    assert "warn clock servers differ from the database: a is 730d" in report
    assert f"warn peers a cannot reach b at {address_of(b, 'b')}: " in report
    assert "certificate" in report.partition("warn peers")[2].partition(";")[0].lower()
    assert "so correct the clock on a" in report
    assert "peerAddress" not in report
    assert "hint: one server cannot reach another; see `rmctl doctor`" in b.rmctl("exec", JOB, "--", "true").err
    clock.set(rfc3339(time.time()))
    until(lambda: doctor(b), lambda text: "warn peers" not in text and "warn clock" not in text)


@pytest.mark.night
@pytest.mark.needs("restic")
@pytest.mark.parametrize("failure", ["hang", "kill"])
def test_backups_and_mail_go_to_the_server_that_is_configured_for_them(servers: Servers, tmp_path, failure) -> None:
    a = servers.first
    repository, password = tmp_path / "repository", tmp_path / "password"
    create_repository(repository)
    password.write_text(PASSWORD)
    with a_mail_server() as (port, inbox):
        backup = f'[backup]\nto = "{repository}"\npasswordFile = "{password}"\n'
        mail = f'[mail]\nhost = "127.0.0.1"\nport = {port}\nfrom = "rmctl@example.org"\n'
        servers.start("a")
        servers.start("b", *servers.configure("b", backup + mail))
        until(lambda: [snapshot.get("tags") for snapshot in snapshots_in(repository)] == [["good"]])
        assert "server b takes the backups" in a.rmctl("backup").err
        assert "server backed up to" in run(servers.fleets["b"], "backup")
        run(a, "server", "stop")
        servers.start("a")
        apply_alert(a, to=[{"mail": "ops@example.org"}])
        assert inbox.next()["To"] == "ops@example.org"
    assert postgres.query(servers.url, "SELECT attempts FROM effects WHERE provider = 'messages'") == [(1,)]
    assert json.loads(a.rmctl("doctor", "-o", "json").out)["facts"]["scheduledBackup"]["error"] == ""
    findings = doctor(a)
    assert [f"{table} differs between a (not set) and b" in findings for table in ("backup", "mail")] == [True, True]
    getattr(servers, failure)("b")
    until(lambda: "no running server has [backup] or [mail] settings" in run(a, "why", "server", "b"))
