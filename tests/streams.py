"""`./dev suite streams [CHECK]...`: checks streams into jobs at full size, and exits with 1 if a check fails."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import psutil

from rmctl.cli.client.session import Session
from rmctl.cli.errors import ApiStatusError
from rmctl.cli.flags import Flags
from rmctl.resources.streams import PROTOCOL, Connect, request_document
from tests.support import postgres
from tests.support import stream_scenarios as scenarios
from tests.support.container_nodes import IMAGE, ContainerFleet
from tests.support.fleet import SLEEPER, Fleet, Process, a_fleet
from tests.support.job_streams import client_of, find_processes, job_path, start_client
from tests.support.proxies import haproxy
from tests.support.servers import some_servers
from tests.support.waiting import until

TAIL_MIB = 500
PAUSE_SECONDS = 60
MAX_GROWTH_MB = 2 * 8
"""Input and output are both stalled."""
IDLE_SECONDS, PROXY_TIMEOUT_SECONDS = 90, 20
MAX_FAILURE_SECONDS = 50
DUMP_ROWS = 350_000
SECRET = "a-secret-that-the-data-contains"
ECHO_PORT = 7000
ECHO = SLEEPER.replace('[sleep, "1000"]', f'[busybox, nc, -ll, -p, "{ECHO_PORT}", -e, cat]')
WITH_SECRET = "      secretEnv: {KEY: {secret: api, key: token}}\n"
UNATTACHED = SLEEPER.replace("NAME", "idle") + "      interactive: true\n"
JOBS = {"process": ECHO + WITH_SECRET, "container": f"{ECHO}{WITH_SECRET}      image: {IMAGE}\n"}


@contextmanager
def a_site(*jobs: str) -> Iterator[tuple[Fleet, Process, dict[str, str]]]:
    """Yield a fleet that runs these jobs, its server, and the environment of a client that uses TLS."""
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, ExitStack() as engines, ExitStack() as processes:
        fleet = ContainerFleet(Path(directory), engines)
        processes.callback(fleet.end)
        server = fleet.server("--http", "https://127.0.0.1:0")
        fleet.agent("box")
        start_jobs(fleet, *jobs)
        yield fleet, server, _access(fleet, "ana")


def _access(fleet: Fleet, user: str) -> dict[str, str]:
    with closing(client_of(fleet)) as client:
        port = client.get("/apis/rmctl/v1/server")["listeners"][1].rpartition(":")[2]
    return {
        "RMCTL_SERVER": f"https://127.0.0.1:{port}",
        "RMCTL_AUTHORITY": str(fleet.directory / "tls" / "ca.pem"),
        "RMCTL_TOKEN": fleet.rmctl("config", "token", user, "--role", "admin").out.strip(),
    }


def start_jobs(fleet: Fleet, *jobs: str) -> None:
    assert fleet.rmctl("secret", "set", "api", "token", stdin=SECRET).code == 0
    for job in jobs:
        applied = fleet.rmctl("apply", "-f", "-", "--wait", stdin=JOBS[job].replace("NAME", job))
        assert applied.code == 0, applied.err


def tail(job: str) -> str:
    with a_site(job) as (fleet, server, env):
        return _check_tail(fleet, job, {"server": server, "agent": fleet.agents["box"]}, env)


def _check_tail(fleet: Fleet, job: str, watched: dict[str, Process], env: dict[str, str]) -> str:
    def measure_mb() -> dict[str, float]:
        return {name: psutil.Process(process.popen.pid).memory_info().rss / 1e6 for name, process in watched.items()}

    def pause() -> None:
        time.sleep(PAUSE_SECONDS)
        growth.update({name: size - before[name] for name, size in measure_mb().items()})

    scenarios.check_end_of_input(fleet, f"{job}/main")
    before, growth = measure_mb(), {}
    scenarios.check_tail(fleet, f"{job}/main", mib=TAIL_MIB, secret=SECRET, pause=pause, **env)
    text = ", ".join(f"{name} {size:+.1f} MB" for name, size in growth.items())
    assert max(growth.values()) <= MAX_GROWTH_MB, text
    return f"{TAIL_MIB} MiB each way; while stalled: {text}"


def orphans() -> str:
    """The client is killed while its input is stalled, so the server sees no end of file."""
    with a_site(*JOBS) as (fleet, _, env):
        for job in JOBS:
            scenarios.check_orphans(fleet, f"{job}/main", with_unread_input=True, **env)
    return "no command outlives its client by 20 s"


def idle() -> str:
    with a_site(*JOBS) as (fleet, _, env), ExitStack() as stack:
        port = int(env["RMCTL_SERVER"].rpartition(":")[2])
        port = stack.enter_context(haproxy("127.0.0.1", [port], idle_seconds=PROXY_TIMEOUT_SECONDS))
        env["RMCTL_SERVER"] = f"https://127.0.0.1:{port}"
        shells = [stack.enter_context(scenarios.open_shell(fleet, f"{job}/main", **env)) for job in JOBS]
        tunnels = [stack.enter_context(_tunnel(fleet, job, env)) for job in JOBS]
        for seconds in (0, IDLE_SECONDS):
            time.sleep(seconds)
            for shell, tunnel in zip(shells, tunnels, strict=True):
                tunnel.sendall(b"x")
                assert (scenarios.ask(shell, "echo awake"), tunnel.recv(1)) == ("awake", b"x")
    return f"shells and tunnels work after {IDLE_SECONDS} s behind a {PROXY_TIMEOUT_SECONDS} s timeout"


@contextmanager
def _tunnel(fleet: Fleet, job: str, env: dict[str, str]) -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    with start_client(fleet, "port-forward", job, f"{address[1]}:{ECHO_PORT}", **env) as client:
        assert client.stdout.readline(), client.finish()
        with socket.create_connection(address, timeout=60) as connection:
            yield connection


def silence() -> str:
    """A stopped server closes no connection, so the client and the agent must give up by themselves."""
    seconds = scenarios.a_long_sleep()
    with a_site("process") as (fleet, server, env):
        assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=UNATTACHED).code == 0
        with start_client(fleet, "exec", "--timeout=0", "process", "--", "sleep", seconds, **env) as client:
            until(lambda: find_processes(seconds))
            server.popen.send_signal(signal.SIGSTOP)
            began = time.monotonic()
            code, _, err = client.finish()
        until(lambda: not find_processes(seconds))
        elapsed = time.monotonic() - began
        server.popen.send_signal(signal.SIGCONT)
        assert (code, "nothing was received for 45 s" in err, elapsed < MAX_FAILURE_SECONDS) == (4, True, True), err
        until(lambda: "no client attached within 60s" in fleet.rmctl("get", "job/idle/primary/main", "-o", "json").out)
    return f"the client fails and the command is gone after {elapsed:.0f} s; a job without a client ends"


def limits() -> str:
    """Each of six callers opens up to 32 streams, to jobs on three nodes."""
    body, refusals = request_document(Connect(ECHO_PORT, check=True)), []
    with a_fleet() as fleet, ExitStack() as stack:
        fleet.server("--http", "https://127.0.0.1:0")
        for node in "abc":
            fleet.agent(node)
            manifest = f"{SLEEPER.replace('NAME', node)}      node: {node}\n"
            assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=manifest).code == 0
        for number, node in enumerate("aaabbc"):
            with patch.dict(os.environ, _access(fleet, f"user{number}")):
                client = stack.enter_context(Session(Flags())).client
            try:
                for _ in range(32):
                    stack.enter_context(client.upgrade(f"{job_path(node)}/stream", body, PROTOCOL)[0])
            except ApiStatusError as error:
                refusals.append(error.message.partition(" open streams")[0])
    assert refusals == ['node "a" already has 64', "the server already has 128"], refusals
    return "; ".join(refusals)


def two_servers() -> str:
    """The client uses server b, and the agent server a."""
    flags = ("--agents", "tls://127.0.0.1:0")
    with some_servers(postgres.shared().create(), "ab") as servers:
        for name in "ab":
            servers.start(name, *flags)
        servers.add_agent("box", "a")
        fleet = servers.fleets["b"]
        start_jobs(fleet, "process")
        text = _check_tail(fleet, "process", {**servers.running, "agent": servers.first.agents["box"]}, {})
        assert fleet.rmctl("exec", "process/main", "--", "truncate", "-s", "20G", "large").code == 0
        (target := fleet.directory / "copies").mkdir()
        for name in "ba":
            with start_client(fleet, "cp", "process/main:large", str(target)) as client:
                until(lambda: any(path.stat().st_size > scenarios.MIB for path in target.rglob("*")))
                servers.kill(name)
                began = time.monotonic()
                code, _, err = client.finish()
            seconds = time.monotonic() - began
            assert (code != 0, seconds < MAX_FAILURE_SECONDS, list(target.iterdir())) == (True, True, []), err
            text += f"; killing {name} ends cp with {code} in {seconds:.1f} s"
            servers.start(name, *flags)
    return text


def dump() -> str:
    source, restored = postgres.shared().create(), postgres.shared().create()
    noise = "(SELECT string_agg(sha256(int8send(id * 16 + part)), '') FROM generate_series(0, 15) part)"
    rows = f"SELECT id, '{SECRET}' AS note, {noise} AS noise FROM generate_series(1, {DUMP_ROWS}::int8) id"
    postgres.query(source, f"CREATE TABLE orders AS {rows}")
    with a_site("process") as (fleet, _, env):
        path = fleet.directory / "dump"

        def run(program: str, *args: str, **files: object) -> None:
            command = (sys.executable, "-m", "rmctl", "exec", "-i", "process/main", "--", postgres.programs() / program)
            subprocess.run((*command, *args), env=fleet.environment | env, check=True, **files)

        with path.open("wb") as file:
            run("pg_dump", "-Fc", "-Z1", source, stdin=subprocess.DEVNULL, stdout=file)
        with path.open("rb") as file:
            run("pg_restore", "--exit-on-error", "-d", restored, stdin=file)
        megabytes = path.stat().st_size / 1e6
    digest = "SELECT count(*), md5(string_agg(md5(orders::text), '' ORDER BY id)) FROM orders"
    assert postgres.query(restored, digest) == postgres.query(source, digest)
    assert megabytes >= 200, megabytes
    return f"a dump of {megabytes:.0f} MB restores to the same {DUMP_ROWS:,} rows"


CHECKS: dict[str, Callable[[], str]] = {
    **{job: partial(tail, job) for job in JOBS},
    "orphans": orphans,
    "idle": idle,
    "silence": silence,
    "limits": limits,
    "two-servers": two_servers,
    "dump": dump,
}


def main(names: list[str]) -> int:
    if not set(names) <= set(CHECKS):
        print(f"usage: ./dev suite streams [{'|'.join(CHECKS)}]...", file=sys.stderr)
        return 64
    failed = False
    for name in names or CHECKS:
        began = time.monotonic()
        try:
            outcome, text = "ok", CHECKS[name]()
        except (AssertionError, OSError, subprocess.CalledProcessError):
            outcome, text, failed = "FAILED", traceback.format_exc(), True
        print(f"{name:12} {outcome:7} {time.monotonic() - began:4.0f} s  {text}", flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
