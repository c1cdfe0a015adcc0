"""A real server, agent and client, connected over TLS, whose wall clock is stepped through the years."""

from __future__ import annotations

import json
import subprocess
from datetime import UTC, datetime, timedelta

import psutil
import pytest

from tests.support.cli_runs import CliResult
from tests.support.dated_authority import write_dated_authority
from tests.support.fleet import COMMAND, a_fleet
from tests.support.waiting import until
from tests.support.wall_clock import WallClock

pytestmark = [pytest.mark.night, pytest.mark.needs("cc")]
YEAR = 365
BUNDLE = {
    "apiVersion": "rmctl/v1",
    "kind": "bundle",
    "metadata": {"name": "site"},
    "spec": {"jobs": [{"jobName": "web", "command": ["sleep", "infinity"]}]},
}


class AgingFleet:
    """`local` runs a client on the server's socket, and `remote` one that has the first day's copy of the CA."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.tls = fleet.directory / "tls"
        self.clock = WallClock()
        fleet.environment |= self.clock.environment | {"RM_SERVER_CADENCE_UPKEEPSECONDS": "0.5"}

    def install(self):
        self.server = self.fleet.server("--http", "https://127.0.0.1:0", "--agents", "tls://127.0.0.1:0")
        self.http, self.agents = self.local("server", "status", "-o", "jsonpath={.listeners[1]} {.agents[1]}").split()
        self.ca = self.fleet.directory / "first-ca.pem"
        self.ca.write_text(self.local("config", "authority"))
        self.token = self.local("config", "token", "ops", "--role", "admin")
        self.join_token = self.local("node", "token", "a")
        self.agent = self.fleet.joined("a", self.join_token, "--server", self.agents)
        self.local("apply", "-f", "-", "--wait", stdin=json.dumps(BUNDLE))
        self.job = psutil.Process(self.recorded_pid())

    def go_to(self, day):
        self.clock.set((datetime.now(UTC) + timedelta(days=day)).isoformat())

    def restart_server(self, day):
        stop(self.server)
        self.go_to(day)
        self.server = self.fleet.server("--http", self.http, "--agents", self.agents)

    def restart_agent(self):
        """An installed agent still has its join token in its environment."""
        stop(self.agent)
        self.agent = self.fleet.restart_agent("a", "--server", self.agents, "--token", self.join_token)

    def local(self, *args, stdin=""):
        result = self.fleet.rmctl(*args, stdin=stdin)
        assert result.code == 0, result.out + result.err
        return result.out.strip()

    def remote(self, *args, **credentials):
        variables = {"RMCTL_AUTHORITY": str(self.ca), **(credentials or {"RMCTL_TOKEN": self.token})}
        command = [*COMMAND, "--server", self.http, *args]
        done = subprocess.run(
            command, env=self.fleet.environment | variables, capture_output=True, text=True, check=False
        )
        return CliResult(done.returncode, done.stdout, done.stderr)

    def warnings(self, check):
        findings = json.loads(self.local("doctor", "-o", "json"))["database"]
        return "\n".join(each["told"] for each in findings if each["what"] == check and each["state"] == "warn")

    def recorded_pid(self):
        return int(self.local("get", "job/site/web", "-o", "jsonpath={.status.pid}"))

    def assert_works(self):
        """`exec` needs a new handshake from both the client and the agent."""
        until(lambda: self.remote("exec", "job/site/web", "--", "echo", "alive").out == "alive\n")
        assert self.recorded_pid() == self.job.pid
        assert self.job.is_running()


def stop(process):
    process.popen.terminate()
    process.popen.wait()


@pytest.fixture
def aging():
    with a_fleet() as fleet:
        yield AgingFleet(fleet)


def test_a_new_fleet_needs_no_attention_for_eleven_years(aging):
    aging.install()
    for years in (1, 2, 11):
        aging.go_to(years * YEAR + 5)
        aging.assert_works()
        assert aging.warnings("expiry") == ""
    aging.restart_server(11 * YEAR + 6)
    aging.restart_agent()
    aging.assert_works()


@pytest.mark.parametrize("day", [9 * YEAR + 5, 10 * YEAR + 5], ids=["in time", "after its end"])
def test_a_ten_year_ca_is_announced_and_extended(aging, day, tmp_path):
    write_dated_authority(aging.tls)
    aging.install()
    aging.restart_server(9 * YEAR - 5)
    assert aging.warnings("expiry") == ""

    aging.restart_server(day)
    assert "rmctl config authority --extend" in aging.warnings("expiry")
    if day > 10 * YEAR:
        assert "extend the CA" in aging.remote("get", "nodes").err
    certificate = str(tmp_path / "client.pem")
    aging.local("config", "certificate", "ci", "--role", "viewer", "--to", certificate)
    aging.local("config", "authority", "--extend")
    aging.restart_server(day)
    assert aging.warnings("expiry") == ""
    aging.assert_works()

    aging.go_to(day + YEAR - 1)
    assert aging.remote("get", "nodes", RMCTL_CERTIFICATE=certificate).err == ""
    aging.go_to(11 * YEAR + 5)
    aging.assert_works()
    aging.restart_agent()
    aging.assert_works()
    aging.fleet.agent("b", "--server", aging.agents)
    aging.local("wait", "node/b", "--for=Ready")


@pytest.mark.parametrize("day", [YEAR, -20 * YEAR], ids=["ahead", "behind"])
def test_one_start_with_a_wrong_clock_leaves_no_trace(aging, day):
    aging.install()
    token = aging.local("config", "token", "ci", "--role", "viewer", "--ttl", "90d")
    aging.restart_server(day)
    aging.local("config", "token", "other", "--role", "viewer")
    aging.assert_works()
    aging.restart_server(0)
    assert aging.remote("get", "nodes", RMCTL_TOKEN=token).err == ""
    aging.assert_works()


def test_a_failing_renewal_is_a_problem_until_it_succeeds(aging):
    aging.install()
    obstacle = aging.tls / "server.new"
    obstacle.mkdir()
    aging.go_to(336)
    until(lambda: str(obstacle) in aging.warnings("tasks"))
    assert "TaskFailing" in aging.fleet.rmctl("get", "resources", "--problems").out
    assert "the server's certificate expires on" in aging.warnings("expiry")
    obstacle.rmdir()
    until(lambda: aging.warnings("tasks") == "")
    aging.go_to(366)
    aging.assert_works()


def test_credentials_announce_their_end_and_then_name_it(aging, tmp_path):
    aging.install()
    certificate = str(tmp_path / "client.pem")
    aging.local("config", "certificate", "laptop", "--role", "viewer", "--to", certificate)
    token = aging.local("config", "token", "ci", "--role", "viewer", "--ttl", "365d")
    aging.restart_server(340)
    assert "the certificate of laptop expires on" in aging.warnings("expiry")
    assert "the token of ci expires on" in aging.warnings("expiry")
    aging.go_to(366)
    assert "this one expired at" in aging.remote("get", "nodes", RMCTL_TOKEN=token).err
    assert f"{certificate} expired on" in aging.remote("get", "nodes", RMCTL_CERTIFICATE=certificate).err
