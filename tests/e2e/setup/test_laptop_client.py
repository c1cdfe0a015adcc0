"""The client on a laptop, which reaches the server over TLS, and may not run Linux."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import httpx2
import pytest

from tests.support import posix_only
from tests.support.fleet import SLEEPER, Fleet, a_fleet
from tests.support.fork_command import RMCTL

CLIENT = (sys.executable, "-P", posix_only.__file__)


@pytest.fixture(scope="module")
def laptop(tmp_path_factory):
    with a_fleet() as fleet:
        fleet.server("--http", "https://127.0.0.1:0")
        fleet.agent("a", "--no-gpus")
        address = json.loads(fleet.rmctl("server", "status", "-o", "json").out)["listeners"][-1]
        client = Fleet(tmp_path_factory.mktemp("laptop"), CLIENT)
        client.cwd = client.directory
        (client.cwd / "token").write_text(fleet.rmctl("config", "token", "ops", "--role", "admin").out)
        access = (f"--address={address}", "--token-file=token", f"--authority={fleet.directory}/tls/ca.pem")
        assert client.rmctl("config", "add", "fleet", *access).code == 0
        yield client


def test_the_commands_need_no_interface_that_only_linux_has(laptop):
    commands = ("--import-all", "apply -f - --wait", "exec web/main -- true", "run -- true", "backup copy.db", "doctor")
    for command in commands:
        result = laptop.rmctl(*command.split(), stdin=SLEEPER.replace("NAME", "web"))
        assert result.code == 0, (command, result)


def test_windows_is_sent_to_wsl(laptop):
    without_termios = f"import sys; sys.modules['termios'] = None\n{RMCTL}"
    command = [sys.executable, "-c", without_termios, "exec", "web/main", "--", "true"]
    result = subprocess.run(command, env=laptop.environment, capture_output=True, text=True, check=False)
    assert result.stderr.splitlines()[-1].endswith("on Windows, install and run rmctl in WSL")


def test_a_browser_need_not_trust_the_fleets_ca(laptop):
    terminal, device = os.openpty()
    environment = {**laptop.environment, "BROWSER": "true"}
    with (
        os.fdopen(terminal) as screen,
        subprocess.Popen([*CLIENT, "open", "--act"], stdout=device, env=environment) as proxy,
        httpx2.Client(follow_redirects=True, trust_env=False, timeout=60) as browser,
    ):
        try:
            os.close(device)
            url = screen.readline().strip()
            origin = url.partition("/ui")[0]
            assert browser.get(f"{origin}/ui").status_code == 401
            assert browser.get(url).status_code == 200
            assert browser.get(f"{origin}/ui", headers={"Origin": origin}).status_code == 200
            assert browser.get(f"{origin}/ui", headers={"Origin": "http://other.example"}).status_code == 403
        finally:
            proxy.terminate()
    assert subprocess.check_output([*CLIENT, "open"], env=environment, text=True).startswith("https://")
