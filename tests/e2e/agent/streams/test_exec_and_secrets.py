"""`rmctl exec`, and secrets, which are passed to jobs, masked in their output and stored in only one file."""

from __future__ import annotations

import base64
import getpass
import json
import os
import secrets
import signal
import sqlite3
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.agent_world import alive
from tests.support.fleet import Fleet, Process, a_fleet
from tests.support.waiting import until

BUNDLE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: vault}
spec:
  pool: default
  jobs:
    - jobName: main
      command: [sh, -c, "echo key $KEY, tea for two and ok $TWO; echo $KEY$KEY; exec sleep 1000"]
      secretEnv: {KEY: {secret: api, key: token}, TWO: {secret: api, key: pin}}
      requirements: {requiredCapacity: 0.5, onRuntimeFailure: avoidSpare}
"""
JOB = "job/vault/primary/main"
SENTINEL = secrets.token_hex(20)


class Vault:
    """A fleet with one job, which receives the sentinel as a secret."""

    def __init__(self, fleet: Fleet, server: Process, agent: Process) -> None:
        self.fleet = fleet
        self.server = server
        self.agent = agent
        self.rmctl = fleet.rmctl


@pytest.fixture(scope="module")
def vault() -> Iterator[Vault]:
    with a_fleet() as fleet:
        server = fleet.server()
        agent = fleet.agent("mybox", "--capacity", "4")
        assert fleet.rmctl("wait", "node/mybox").code == 0
        assert fleet.rmctl("secret", "set", "api", "token", stdin=f"{SENTINEL}\n").out == "secret/api token created\n"
        short = fleet.rmctl("secret", "set", "api", "pin", stdin="ok")
        assert "is not masked" in short.err
        result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=BUNDLE)
        assert result.code == 0, result.err
        yield Vault(fleet, server, agent)


def stdout_of(printed: str) -> str:
    """Return the command's output from what `exec -o json` printed."""
    return base64.b64decode(json.JSONDecoder().raw_decode(printed)[0]["stdout"]).decode()


def test_exec_runs_in_the_job_and_propagates_the_exit_code(vault: Vault) -> None:
    result = vault.rmctl("exec", "vault/primary/main", "--", "sh", "-c", "echo out; echo err >&2; exit 7")
    assert result == (7, "out\n", "err\n")
    assert vault.rmctl("exec", JOB, "--", "sh", "-c", "echo $RM_JOB").out == "vault/primary/main\n"
    assert vault.rmctl("exec", JOB, "-i", "--", "tr", "a-z", "A-Z", stdin="aloud").out == "ALOUD"
    killed = vault.rmctl("exec", JOB, "--", "sh", "-c", "kill -9 $$")
    assert (killed.code, killed.err) == (137, "rmctl: sh was killed by SIGKILL\n")
    missing = vault.rmctl("exec", JOB, "--", "/nosuch")
    assert (missing.code, missing.err) == (126, "/nosuch: No such file or directory\n")


def test_exec_does_not_wait_for_background_children(vault: Vault) -> None:
    """This covers both a child in the same session, which is killed, and a child that has left the session."""
    script = "sleep 1000 & setsid sleep 1000 & seq 1 20000"
    result = vault.rmctl("exec", JOB, "--timeout", "10m", "--", "sh", "-c", script)
    assert (result.code, result.out.split()[-1], result.err) == (0, "20000", "")


def test_truncated_output_is_a_failure(vault: Vault) -> None:
    """A script must not mistake a partial dump for a complete one. The command's own exit code takes precedence."""
    result = vault.rmctl("exec", JOB, "-o", "json", "--", "sh", "-c", "seq 1 200000")
    assert (result.code, len(stdout_of(result.out))) == (1, 512 * 1024)
    assert result.err.startswith("rmctl: error: sh printed more than 512 KiB; the output was truncated\nhint: ")
    result = vault.rmctl("exec", JOB, "-o", "json", "--", "sh", "-c", "seq 1 200000; exit 7")
    assert (result.code, result.err) == (7, "rmctl: warning: sh printed more than 512 KiB; the output was truncated\n")


def test_a_command_that_times_out_is_killed_with_its_children(vault: Vault) -> None:
    result = vault.rmctl("exec", JOB, "--timeout", "500ms", "--", "sh", "-c", "echo begun; sleep 1000")
    assert (result.code, result.out) == (7, "begun\n")
    assert result.err == "rmctl: error: sh timed out after 500ms and was killed\n"
    response = json.loads(vault.rmctl("exec", JOB, "-o", "json", "--", "true").out)
    assert (response["code"], response["node"], response["timedOut"]) == (0, "mybox", False)


def test_a_command_dies_with_its_agent_and_the_client_reports_it(vault: Vault, tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    script = f"sleep 1000 & echo $$ $! >{pids}.new; mv {pids}.new {pids}; wait"
    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(vault.rmctl, "exec", JOB, "--timeout", "10m", "--", "sh", "-c", script)
        until(pids.exists)
        vault.agent.popen.kill()
        vault.agent.popen.wait()
        result = running.result()
    until(lambda: not any(alive(int(pid)) for pid in pids.read_text().split()))
    vault.agent = vault.fleet.restart_agent("mybox", "--capacity", "4")
    message = "(AgentDisconnected) the agent on mybox disconnected before sh finished; it may have partially run"
    assert result == (1, "", f"rmctl: error: {message}\nhint: rmctl why node/mybox\n")


def test_exec_waits_for_a_reconnecting_node(vault: Vault) -> None:
    """The node reconnects after the server is paused, resumed or restarted."""
    assert vault.rmctl("pause", "server", "--reason", "a look").code == 0
    assert vault.rmctl("exec", JOB, "--", "echo", "paused") == (0, "paused\n", "")
    assert vault.rmctl("resume", "server").code == 0
    assert vault.rmctl("exec", JOB, "--", "echo", "resumed") == (0, "resumed\n", "")
    vault.server.popen.kill()
    vault.server.popen.wait()
    vault.server = vault.fleet.server()
    assert vault.rmctl("exec", JOB, "--", "echo", "started") == (0, "started\n", "")
    vault.server.popen.terminate()
    vault.server.popen.wait()
    vault.server = vault.fleet.server()
    assert vault.rmctl("exec", JOB, "--", "echo", "again") == (0, "again\n", "")


def test_the_audit_event_records_the_user_and_program_but_not_the_arguments(vault: Vault) -> None:
    assert vault.rmctl("exec", JOB, "--", "echo", "between-us").code == 0
    events = vault.rmctl("events", "--for", JOB).out
    assert f"{getpass.getuser()} exec echo with 1 argument" in events
    assert "between-us" not in events


def test_exec_rejects_an_unknown_job_and_invalid_arguments(vault: Vault) -> None:
    result = vault.rmctl("exec", "vault/backup/main", "--", "true")
    assert (result.code, result.err) == (
        3,
        'rmctl: error: (NotFound) job "vault/backup/main" not found in project default\n',
    )
    assert vault.rmctl("exec", JOB).code == 2
    assert vault.rmctl("exec", JOB, "-o", "json", "--timeout", "11m", "--", "true").code == 2


@pytest.mark.req("S19", "T57")
def test_a_secret_is_masked_unless_it_is_too_short(vault: Vault) -> None:
    expected = "key ***, tea for two and ok ok\n******\n"
    assert vault.rmctl("logs", "vault/main").out == expected
    result = vault.rmctl("exec", JOB, "-o", "json", "--", "sh", "-c", "echo $KEY; env")
    result = result._replace(out=stdout_of(result.out))
    assert result.out.startswith("***\n")
    assert SENTINEL not in result.out
    assert "***" in vault.rmctl("why", JOB).out or "key" not in vault.rmctl("why", JOB).out


@pytest.mark.req("S19", "T57")
def test_output_written_while_the_agent_is_down_is_masked(vault: Vault) -> None:
    """The job prints a secret and exits while its agent is down."""
    vault.agent.popen.send_signal(signal.SIGKILL)
    vault.agent.popen.wait()
    pid = int(vault.rmctl("get", JOB, "-o", "jsonpath={.status.pid}").out)
    with Path(f"/proc/{pid}/fd/1").open("w") as file:
        file.write(f"last words with {SENTINEL} inside\n")
    os.kill(pid, signal.SIGKILL)
    vault.agent = vault.fleet.restart_agent("mybox", "--capacity", "4")
    assert vault.rmctl("wait", JOB, "--for=jsonpath={.status.attempt}=2").code == 0
    assert vault.rmctl("wait", JOB).code == 0
    previous = vault.rmctl("logs", JOB, "--previous").out
    assert previous.splitlines()[-1] == "last words with *** inside"


@pytest.mark.req("S19", "T57", "B78")
def test_a_secret_is_stored_only_in_its_own_file(vault: Vault, tmp_path: Path) -> None:
    """Checks the database, logs, journals, events, effects, metrics, describe output, a debug bundle and a backup."""
    debug, backup = tmp_path / "debug.tgz", tmp_path / "backup.db"
    assert vault.rmctl("doctor", "--bundle", str(debug)).code == 0
    assert vault.rmctl("backup", str(backup)).code == 0
    results = [
        vault.rmctl(*args)
        for args in (
            ("describe", JOB, "--effective"),
            ("describe", JOB, "-o", "json"),
            ("get", "resources", "-o", "json"),
            ("events", "-o", "json"),
            ("effects", "-o", "json"),
            ("metrics",),
            ("secret", "list"),
            ("secret", "list", "-o", "json"),
            ("logs", JOB),
        )
    ]
    assert all(result.code == 0 for result in results)
    assert not any(SENTINEL in result.out + result.err for result in results)
    needle = SENTINEL.encode()
    with sqlite3.connect(backup) as connection:
        assert SENTINEL not in "\n".join(connection.iterdump())
    with tarfile.open(debug) as archive:
        for member in archive.getmembers():
            file = archive.extractfile(member)
            assert file is not None
            assert needle not in file.read(), member.name
    secret_file = vault.fleet.directory / "secrets" / "default" / "api.json"
    matches = [path for path in vault.fleet.directory.rglob("*") if path.is_file() and needle in path.read_bytes()]
    assert matches == [secret_file]
    assert {secret_file.stat().st_mode & 0o777, secret_file.parent.stat().st_mode & 0o777} == {0o600, 0o700}


@pytest.mark.req("B78")
def test_a_secret_can_be_listed_and_deleted_and_never_read(vault: Vault) -> None:
    listed = json.loads(vault.rmctl("secret", "list", "-o", "json").out)["items"]
    assert [(secret["name"], secret["key"], secret["usedBy"]) for secret in listed] == [
        ("api", "pin", [JOB]),
        ("api", "token", [JOB]),
    ]
    assert "value" not in listed[0]
    assert vault.rmctl("secret", "set", "gone", "key", stdin="something").code == 0
    before = json.loads(vault.rmctl("secret", "list", "-o", "json").out)["items"]
    assert vault.rmctl("secret", "set", "gone", "key", stdin="something").out == "secret/gone key configured\n"
    after = json.loads(vault.rmctl("secret", "list", "-o", "json").out)["items"]
    assert [secret["digest"] for secret in before] == [secret["digest"] for secret in after]
    assert vault.rmctl("secret", "delete", "gone").out == "secret/gone deleted\n"
    assert vault.rmctl("secret", "delete", "gone").code == 3
    assert not (vault.fleet.directory / "secrets" / "default" / "gone.json").exists()


@pytest.mark.req("B78")
def test_a_job_with_a_missing_secret_is_rejected_with_the_key_name(vault: Vault) -> None:
    text = BUNDLE.replace("vault", "locked").replace("key: token", "key: tokan")
    result = vault.rmctl("apply", "-f", "-", stdin=text)
    assert (result.code, result.err.splitlines()) == (
        2,
        [
            "rmctl: error: stdin:9:19: spec.jobs[0].secretEnv.KEY: secret not found: api has no key tokan",
            "hint: rmctl secret set api tokan",
        ],
    )


@pytest.mark.parametrize(
    ("args", "stdin", "code", "line"),
    [
        (("a", "b"), "", 2, "stdin: the value is empty"),
        (("a", "b"), "\n", 2, "stdin: the value is empty"),
        (("a", "b"), "x" * 65537, 2, "stdin: the value is larger than 65536 bytes"),
        (
            ("A_b", "c"),
            "x",
            2,
            (
                'secret name "A_b": expected lower-case letters, digits and hyphens, '
                "starting and ending with a letter or digit"
            ),
        ),
        (("a", "../x"), "x", 2, 'key "../x": only letters, digits, hyphens, dots and underscores are allowed'),
        (("a",), "x", 2, "missing argument 'KEY'"),
    ],
)
def test_an_invalid_secret_is_rejected_without_echoing_its_value(
    vault: Vault, args: tuple[str, ...], stdin: str, code: int, line: str
) -> None:
    result = vault.rmctl("secret", "set", *args, stdin=stdin)
    assert (result.code, result.out, result.err.splitlines()[0]) == (code, "", f"rmctl: error: {line}")
