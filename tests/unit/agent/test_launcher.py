"""The real launcher, behind a socket that starts one per connection, as systemd does for `Accept=yes`."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from rmctl.agent.jobs import launcher
from rmctl.agent.jobs.cleanup import stop_all
from rmctl.agent.jobs.fork_client import ForkClient
from rmctl.agent.jobs.watchdog import WatchedCommand
from tests.support.agent_world import alive
from tests.support.shim_jobs import SLEEP, Jobs
from tests.support.waiting import until


class SocketUnit:
    """`code` runs before `rmctl --launcher`."""

    def __init__(self, directory: Path) -> None:
        self.address = str(directory / "activate")
        self.code = ""
        self.launchers: list[subprocess.Popen[bytes]] = []
        self._directory = directory
        self._connections: list[socket.socket] = []
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(self.address)
        self._listener.listen()
        self._thread = threading.Thread(target=self._accept)
        self._thread.start()

    def address_of(self, number: int) -> str:
        return str(self._directory / str(number) / launcher.SOCKET_NAME)

    def _accept(self) -> None:
        with suppress(OSError):
            while connection := self._listener.accept()[0]:
                self._connections.append(connection)  # systemd also keeps its copy
                (runtime := Path(self.address_of(len(self.launchers))).parent).mkdir()
                code = f"{self.code}\nfrom rmctl.cli.main import main; main(['--launcher'])"
                env = {"RUNTIME_DIRECTORY": str(runtime)}
                self.launchers.append(subprocess.Popen([sys.executable, "-c", code], stdin=connection, env=env))

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        for process in self.launchers:
            process.kill()
            process.wait()
        for each in (self._listener, *self._connections):
            each.close()


@pytest.fixture
def unit(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SocketUnit]:
    unit = SocketUnit(tmp_path_factory.mktemp("run"))
    yield unit
    unit.close()


@pytest.fixture
def jobs(tmp_path: Path, unit: SocketUnit) -> Iterator[Jobs]:
    jobs = Jobs(tmp_path)
    jobs.shims = ForkClient(launcher_address=unit.address)
    yield jobs
    stop_all(tmp_path, grace=0)


def descends(pid: int, ancestor: subprocess.Popen[bytes]) -> bool:
    return ancestor.pid in [parent.pid for parent in psutil.Process(pid).parents()]


def test_each_agent_gets_a_launcher_that_stays_until_its_last_job_has_exited(jobs: Jobs, unit: SocketUnit) -> None:
    os.mkfifo(jobs.data / "go")
    first, server = jobs.start("a", "read line <go; exit 7"), jobs.server
    jobs.shims = ForkClient(launcher_address=unit.address)
    second = jobs.start("b", SLEEP)
    until(lambda: not alive(server.pid))
    assert list(map(descends, (first, second), unit.launchers)) == [True, True]
    (jobs.data / "go").write_text("\n")
    assert (jobs.wait("a").code, unit.launchers[0].wait(), unit.launchers[1].poll()) == (7, 0, None)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_fork_server_that_dies_or_hangs_is_replaced_through_a_new_launcher(
    jobs: Jobs, unit: SocketUnit, number: signal.Signals
) -> None:
    server = jobs.server
    if number == signal.SIGSTOP:
        jobs.shims.ensure_server()._timeout_seconds = 0.2
    server.send_signal(number)
    job = jobs.start("a", SLEEP)
    assert (descends(job, unit.launchers[1]), unit.launchers[0].wait()) == (True, 0)


def test_jobs_keep_running_and_starting_after_the_launcher_is_killed(jobs: Jobs, unit: SocketUnit) -> None:
    job = jobs.start("a", SLEEP)
    unit.launchers[0].kill()
    unit.launchers[0].wait()
    assert (jobs.run("b", "echo ran"), alive(job)) == ("ran\n", True)


def test_jobs_inherit_the_agents_affinity_and_none_of_the_launchers_descriptors(jobs: Jobs) -> None:
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(allowed)})
    try:
        output = jobs.run("a", "grep Cpus_allowed_list /proc/self/status; ls /proc/$$/fd; true")
    finally:
        os.sched_setaffinity(0, allowed)
    assert output.split()[1:] == [str(max(allowed)), "0", "1", "2"]


def test_jobs_start_without_a_launcher_if_its_socket_is_missing(jobs: Jobs, unit: SocketUnit) -> None:
    Path(unit.address).unlink()
    assert jobs.run("a", "echo ran") == "ran\n"
    assert jobs.shims.ensure_server().launcher_error == "No such file or directory"


def test_a_launcher_runs_nothing_for_another_user(jobs: Jobs, unit: SocketUnit) -> None:
    unit.code = f"import os; os.geteuid = lambda: {os.geteuid() + 1}"
    assert jobs.run("a", "echo ran") == "ran\n"
    assert jobs.shims.ensure_server().launcher_error == f"it runs as UID {os.geteuid() + 1}, not {os.geteuid()}"
    assert unit.launchers[0].wait() == 0


@pytest.mark.parametrize(("ending", "code"), [("exit 3", 3), ("kill -TERM $$", -signal.SIGTERM), ("kill -9 $$", -9)])
def test_an_exec_command_runs_under_the_launcher(jobs: Jobs, unit: SocketUnit, ending: str, code: int) -> None:
    jobs.shims.ensure_server()
    script = f'echo $$; read line; echo "$line $NAME $PWD" >&2; {ending}'
    env = {"PATH": os.defpath, "NAME": "value"}
    watched = WatchedCommand(["sh", "-c", script], env, jobs.data, (), "", launcher_address=unit.address_of(0))
    assert watched.process.stdout is not None
    assert descends(int(watched.process.stdout.readline()), unit.launchers[0])
    errors = watched.process.communicate(b"input\n")[1]
    watched.release(kill_command=False)
    assert (errors.decode(), watched.process.returncode) == (f"input value {jobs.data}\n", code)


def test_killing_an_exec_command_kills_its_processes_under_the_launcher(jobs: Jobs, unit: SocketUnit) -> None:
    jobs.shims.ensure_server()
    command = ["sh", "-c", "sleep 1000 & echo $$ $!; wait"]
    watched = WatchedCommand(command, {"PATH": os.defpath}, jobs.data, (), "", launcher_address=unit.address_of(0))
    with watched.process as relay:
        assert relay.stdout is not None
        pids = list(map(int, relay.stdout.readline().split()))
        relay.kill()
    watched.release(kill_command=True)
    until(lambda: not any(map(alive, pids)))


def test_an_exec_command_runs_without_a_launcher_that_has_died(tmp_path: Path) -> None:
    address = str(tmp_path / "missing")
    watched = WatchedCommand(["echo", "ran"], {"PATH": os.defpath}, tmp_path, (), "", launcher_address=address)
    output = watched.process.communicate()
    watched.release(kill_command=False)
    assert output == (b"ran\n", b"")
