"""Interactive commands, `run --like`, `run --fetch` and tunnels, with real processes."""

from __future__ import annotations

import json
import random
import shlex
import socket
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rmctl.cli.client.transport.stream import open_stream
from rmctl.cli.errors import ApiStatusError
from rmctl.client import Client
from rmctl.resources.streams import Exec
from tests.architecture.tree import ROOT
from tests.support import session_scenarios as scenarios
from tests.support.fleet import COMMAND, Fleet, a_fleet
from tests.support.http_serving import USER
from tests.support.job_streams import client_of, job_path, start_client
from tests.support.proxies import haproxy
from tests.support.session_scenarios import connect, exchange, forwarded, status_of
from tests.support.waiting import until

SECRET = "correct-horse-battery"
GPUS = [{"id": f"GPU-{model}", "class": "gpu", "attributes": {"gpuModel": model}} for model in ("H100", "4090")]
ECHO = """
import socket, socketserver, struct, sys
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(65536):
            if data == b"reset":
                self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                return self.request.close()
            self.request.sendall(data)
socketserver.ThreadingTCPServer(("127.0.0.1", int(sys.argv[1])), Echo).serve_forever()
"""
LATE = """
import socket, sys, time
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print("listening", flush=True)
connection = listener.accept()[0]
time.sleep(2.5)
connection.sendall(b"awake")
"""
SHOP = """
apiVersion: rmctl/v1
kind: template
metadata: {name: web}
spec:
  command: [sleep, "1000"]
  env: {MODE: template, DB: "${job.db.address}:${param.port}", KEPT: "$${HOME}"}
  files: {conf/plain: "${untouched}\\n"}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: shop}
spec:
  jobs:
    - {jobName: db, command: [sleep, "1000"], requirements: {requiredCapacity: 0.1, requiredHostPorts: [15987/tcp]}}
    - jobName: web
      count: 2
      workingDir: conf
      parameters: {port: 5432}
      secretEnv: {PASSWORD: {secret: db, key: password}}
      env: {URL: "pg://${env.PASSWORD}"}
      reloadSignal: HUP
      files:
        conf/hosts: {each: db, ready: true, text: "host ${each.address}\\n"}
        conf/secret: {secret: db, key: password}
      requirements: {requiredCapacity: 0.1}
"""


def agent_flags(fleet: Fleet) -> tuple[str, ...]:
    return "--capacity=8", "--address=127.0.0.1", f"--devices={fleet.directory / 'devices.json'}"


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        (fleet.directory / "devices.json").write_text(json.dumps(GPUS))
        fleet.agent("box", *agent_flags(fleet))
        assert fleet.rmctl("secret", "set", "db", "password", stdin=SECRET).code == 0
        yield fleet


@pytest.fixture
def cwd(fleet: Fleet, tmp_path: Path) -> Iterator[Path]:
    fleet.cwd = tmp_path
    yield tmp_path
    fleet.cwd = None


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def start_echo(fleet: Fleet, name: str) -> int:
    port = free_port()
    command = (sys.executable, "-Sc", ECHO, str(port))
    result = fleet.rmctl("run", "--detach", f"--name={name}", f"--port={port}", "--", *command)
    assert f"Next: rmctl port-forward {name} {port}" in result.err
    until(lambda: exchange(port, b"up") == b"up" and status_of(fleet, name)["phase"] == "running")
    return port


def test_a_piped_command_reports_its_exit_code_and_logs_nothing(fleet: Fleet) -> None:
    scenarios.check_pipe(fleet)


def test_killing_the_client_ends_the_shell_and_frees_its_gpu(fleet: Fleet) -> None:
    scenarios.check_killed_client(fleet, "--gpus=h100:1")


def test_an_agent_restart_ends_the_job_without_repeating_the_command(fleet: Fleet) -> None:
    scenarios.check_agent_restart(fleet, "box", agent_flags(fleet))


def test_a_drain_waits_for_an_interactive_command_and_an_eviction_ends_it(fleet: Fleet) -> None:
    scenarios.check_drain(fleet, "box")


def test_a_second_client_cannot_run_the_command_again(fleet: Fleet) -> None:
    script = "echo $RM_DEVICES; cat"
    with start_client(fleet, "run", "-i", "--name=once", "--gpus=4090:1", "--", "sh", "-c", script) as client:
        assert client.stdout.readline() == b"GPU-4090\n"
        with (
            open_stream(client_of(fleet), job_path("once", "run"), Exec(("sh",), main=True)) as second,
            pytest.raises(ApiStatusError, match="no command that is waiting for a client"),
        ):
            second.receive()
        assert scenarios.echo(client, b"still here\n") == b"still here\n"
        client.stdin.close()
        assert client.finish() == (0, b"", "")


def test_python_selects_a_gpu_model(fleet: Fleet) -> None:
    job = Client(server=f"unix:{fleet.directory}/rmctl.sock").submit(["printenv", "RM_DEVICES"], gpus="4090:1")
    assert (job.wait().ok, job.logs()) == (True, "GPU-4090\n")


def test_the_time_limit_decides_the_exit_code_even_if_the_command_exits_cleanly(fleet: Fleet) -> None:
    result = fleet.rmctl("run", "-i", "--time=4s", "--", "sh", "-c", "trap 'exit 0' TERM; sleep 1000 & wait")
    assert (result.code, "exceeded its time limit of 4s" in result.err) == (124, True), result.err


def test_like_copies_the_configuration_and_stores_no_secret(fleet: Fleet) -> None:
    applied = fleet.rmctl("apply", "-f", "-", "--wait", stdin=SHOP)
    assert applied.code == 0, applied.err
    script = 'echo $MODE $DB $KEPT $PASSWORD $URL $OTHER "${HOME:+set}" ${job.shop/db.address}; cat plain hosts secret'
    options = ("--like=shop/web-2", "--env=MODE=mine", "--secret-env=OTHER=db/password")
    result = fleet.rmctl("run", "-i", "--name=like", *options, "--", "sh", "-c", script)
    variables = f"mine 127.0.0.1:5432 ${{HOME}} {SECRET} pg://{SECRET} {SECRET} set 127.0.0.1"
    assert (result.code, result.out, result.err) == (0, f"{variables}\n${{untouched}}\nhost 127.0.0.1\n{SECRET}", "")
    for command in ("get bundle/like -o yaml", "get jobs -o yaml", "logs like", "events"):
        shown = fleet.rmctl(*command.split())
        assert (shown.code, SECRET in shown.out + shown.err) == (0, False)

    logged = fleet.rmctl("run", "--like=shop/web", "--", "sh", "-c", "echo $PASSWORD")
    assert (logged.out, "to write the output unchanged, add -i" in logged.err) == ("***\n", True)
    assert "has 3 jobs; name one of them" in fleet.rmctl("run", "--like=shop", "--", "true").err
    assert fleet.rmctl("delete", "bundle/shop").code == 0


def test_results_are_fetched_after_a_failure_and_before_a_short_keep_applies(fleet: Fleet, cwd: Path) -> None:
    script = "mkdir out; echo 1 >out/a; echo 2 >b; exit 4"
    result = fleet.rmctl("run", "--name=fit", "--keep=1h", "--fetch=out", "--fetch=b", "--", "sh", "-c", script)
    assert (result.code, (cwd / "out/a").read_text(), (cwd / "b").read_text()) == (4, "1\n", "2\n")
    assert json.loads(fleet.rmctl("get", "bundle/fit", "-o", "json").out)["spec"]["deleteAfterSeconds"] == 3600


@pytest.mark.parametrize(
    ("option", "seconds"),
    [("--cpu=0.1", 3600), ("--detach", 7 * 86400), ("--time=5m", 7 * 86400), ("--keep=2d", 172800)],
)
def test_only_a_plain_run_that_was_followed_to_its_end_is_kept_for_an_hour(
    fleet: Fleet, option: str, seconds: int
) -> None:
    name = f"kept-{option[2:5]}"
    fleet.rmctl("run", f"--name={name}", option, "--", "sh", "-c", "exit 3")
    assert json.loads(fleet.rmctl("get", f"bundle/{name}", "-o", "json").out)["spec"]["deleteAfterSeconds"] == seconds


def test_a_run_whose_client_is_killed_is_kept_for_a_week(fleet: Fleet) -> None:
    command = [*COMMAND, "run", "--name=unfollowed", "--", "sh", "-c", "echo started; sleep 600"]
    with subprocess.Popen(command, env=fleet.environment, stdout=subprocess.PIPE) as client:
        assert client.stdout is not None
        assert client.stdout.readline() == b"started\n"
        client.kill()
    stored = json.loads(fleet.rmctl("get", "bundle/unfollowed", "-o", "json").out)
    assert stored["spec"]["deleteAfterSeconds"] == 7 * 86400
    assert fleet.rmctl("delete", "bundle/unfollowed").code == 0


def test_a_failed_fetch_retains_the_bundle_and_prints_the_copy_command(fleet: Fleet, cwd: Path) -> None:
    result = fleet.rmctl("run", "-i", "--name=typo", "--keep=1s", "--fetch=modle", "--", "touch", "model")
    assert (result.code, result.err.splitlines()[-1].partition("again: ")[2]) == (1, "rmctl cp typo/run:modle .")
    assert json.loads(fleet.rmctl("get", "bundle/typo", "-o", "json").out)["spec"]["deleteAfterSeconds"] == 7 * 86400
    assert (fleet.rmctl("cp", "typo/run:model", ".").code, list(cwd.iterdir())) == (0, [cwd / "model"])


def test_each_task_of_an_array_is_fetched_even_if_one_fails(fleet: Fleet, cwd: Path) -> None:
    script = "echo $RM_TASK_INDEX >$RM_TASK_DIR/loss; test $RM_TASK_INDEX = 1"
    result = fleet.rmctl("run", "--name=sweep", "--array=1-2", "--fetch=loss", "--", "sh", "-c", script)
    assert (result.code, [(cwd / f"sweep/{index}/loss").read_text() for index in (1, 2)]) == (1, ["1\n", "2\n"])


def test_a_tunnel_relays_both_directions_and_survives_failed_connections(fleet: Fleet) -> None:
    port, data = start_echo(fleet, "echo"), random.Random(1).randbytes(3_000_000)
    with forwarded(fleet, "echo", port) as (client, local):
        with connect(local) as connection, ThreadPoolExecutor() as threads:
            received = threads.submit(lambda: b"".join(iter(lambda: connection.recv(65536), b"")))
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            assert received.result() == data
        assert exchange(local, b"reset") is None
        assert b"Connection reset by peer" in client.stderr.readline()

        with connect(local) as connection:
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"
            fleet.agents["box"].popen.terminate()
            fleet.agents["box"].popen.wait()
            with pytest.raises(ConnectionResetError):
                connection.recv(1)
        fleet.agents["box"] = fleet.restart_agent("box", *agent_flags(fleet))
        until(lambda: exchange(local, b"back") == b"back")

        busy = fleet.rmctl("port-forward", "echo", f"{local}:{port}")
        assert (busy.code, f"127.0.0.1:{local}: Address already in use" in busy.err) == (5, True)
        assert fleet.rmctl("delete", "bundle/echo").code == 0
        assert fleet.rmctl("wait", "bundle/echo", "--for=delete").code == 0
        assert (exchange(local, b"gone"), client.finish()[0]) == (None, 3)


def test_run_forwards_its_ports_but_never_takes_one_from_a_job_on_this_machine(fleet: Fleet) -> None:
    port, unused = free_port(), free_port()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        ports = (f"--port={port}", f"--port={taken.getsockname()[1]}:{port}", f"--port=:{unused}")
        with start_client(fleet, "run", "--name=lab", *ports, "--", sys.executable, "-Sc", ECHO, str(port)) as client:
            same, warning, fallback, closed = (client.stderr.readline() for _ in range(4))
            assert (b"needs no forwarding" in same, b"Address already in use" in warning) == (True, True)
            assert exchange(scenarios.local_port(closed), b"x") is None
            assert f"connect to port {unused} of the job: Connection refused" in client.stderr.readline().decode()
            until(lambda: exchange(scenarios.local_port(fallback), b"cell") == b"cell")
    assert fleet.rmctl("delete", "bundle/lab").code == 0


@pytest.mark.needs("haproxy")
def test_an_idle_tunnel_outlasts_a_proxy_timeout() -> None:
    with a_fleet() as fleet:
        api, late = free_port(), free_port()
        fleet.environment["RM_SERVER_CADENCE_HEARTBEATSECONDS"] = "0.5"
        fleet.server("--http", f"https://127.0.0.1:{api}")
        fleet.agent("box")
        command = (sys.executable, "-Sc", LATE, str(late))
        assert fleet.rmctl("run", "--detach", "--name=late", "--", *command).code == 0
        until(lambda: fleet.rmctl("logs", "late").out and status_of(fleet, "late")["phase"] == "running")
        token = fleet.rmctl("config", "token", "ana", "--role=admin").out.strip()
        with haproxy("127.0.0.1", [api], idle_seconds=2) as proxy:
            access = {"RMCTL_TOKEN": token, "RMCTL_AUTHORITY": str(fleet.directory / "tls/ca.pem")}
            with forwarded(fleet, "late", late, RMCTL_SERVER=f"https://127.0.0.1:{proxy}", **access) as (_, local):
                assert exchange(local, b"") == b"awake"


@pytest.mark.needs("ssh", "sshd", "root")
def test_ssh_reaches_the_job_from_the_manual(fleet: Fleet, cwd: Path) -> None:
    manual, port = (ROOT / "docs/batch.md").read_text(), str(free_port())
    script = textwrap.dedent(next(block for block in manual.split("\n\n") if "ssh-keygen" in block))
    (cwd / "devbox").mkdir()
    (cwd / "devbox/start.sh").write_text(script.replace("-p 2222", f"-p {port} -o 'ListenAddress 127.0.0.1'"))
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", cwd / "key"], check=True)
    (cwd / "key.pub").rename(cwd / "devbox/authorized_keys")
    private_run = "mount -t tmpfs tmpfs /run && mkdir /run/sshd && CUDA_VISIBLE_DEVICES=7 exec sh start.sh"
    options = ("--detach", "--name=dev", f"--port={port}", "--send=devbox")
    assert fleet.rmctl("run", *options, "--", "unshare", "--mount", "sh", "-c", private_run).code == 0
    until(
        lambda: "Server listening" in fleet.rmctl("logs", "dev").out and status_of(fleet, "dev")["phase"] == "running"
    )
    (cwd / "config").write_text(
        f"User {USER}\nIdentityFile {cwd}/key\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nBatchMode yes\n"
        f"LogLevel ERROR\nProxyCommand {shlex.join(COMMAND)} port-forward --stdio dev {port}\n"
    )
    command = ["ssh", "-F", cwd / "config", "dev", "cat; echo $CUDA_VISIBLE_DEVICES; exit 5"]
    result = subprocess.run(command, env=fleet.environment, input="a\n", capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (5, "a\n7\n", "")
    assert fleet.rmctl("delete", "bundle/dev").code == 0


@pytest.mark.parametrize(
    ("args", "problem"),
    [
        ("run -t -- sh", "-t requires a terminal"),
        ("run -i --image busybox", "a command is required"),
        ("run -i --array 1-2 -- sh", "apply to a single job"),
        ("run --port 80 --nodes 2 -- sh", "apply to a single job"),
        ("run -i --detach -- sh", "cannot be combined with --detach"),
        ("run --fetch a --detach -- sh", "cannot be combined with --detach"),
        ("run --fetch a/../../b -- sh", '--fetch "a/../../b": must be a relative path'),
        ("run --fetch a/r --fetch b/r/ -- sh", 'would both be saved as "r"'),
        ("run --fetch *.csv -- sh", "patterns are not supported"),
        ("run --gpus H100 -- sh", '--gpus "H100": expected N or MODEL:N'),
        (f"run --secret-env A={SECRET} -- sh", "must be NAME=SECRET/KEY"),
        ("run --env A=1 --secret-env A=db/password -- sh", "A is set by both"),
        ("port-forward a/b 70000:80", 'port "70000:80": expected PORT'),
        ("port-forward a/b host:80", 'port "host:80": expected PORT'),
        ("port-forward a/b 0", 'port "0": expected PORT'),
        ("port-forward --stdio a/b 1:2", "--stdio takes one port"),
    ],
)
def test_bad_options_are_usage_errors(fleet: Fleet, args: str, problem: str) -> None:
    result = fleet.rmctl(*args.split())
    assert (result.code, problem in result.err, SECRET in result.err) == (2, True, False), result.err
