"""Measures `rmctl exec` against `ssh` and `nomad alloc exec`, and what streams cost the server.

Nomad is skipped unless `RMCTL_PEER_PROGRAMS` is a directory that contains `nomad`. `streams=MB` sets the size of the
transfer (default 500). Run as a program, this module runs one scenario in the sandbox of the `schedulers` suite.
"""

from __future__ import annotations

import json
import os
import queue
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median

import grpc
import psutil

from benchmarks.results import BenchmarkResult, percentile
from benchmarks.schedulers.meter import elapsed, until
from benchmarks.schedulers.nomad import Nomad
from benchmarks.schedulers.rmctl_fleet import API, Rmctl
from benchmarks.schedulers.sandbox import prepare_namespaces, run_isolated
from benchmarks.schedulers.scheduler import SLEEP, Scheduler
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.agent_pb2_grpc import AgentsStub
from rmctl.cli.client.transport.http import MERGE_PATCH
from tests.support.fake_agents import a_hello, prepare_directory

MB = 1_000_000
ROUNDS = 3
KEYSTROKES = 200
SAMPLES = 100
PAUSE_SECONDS = 0.01
STALL_SECONDS = 4
HTTP_ADDRESS, AGENTS_ADDRESS, SSH_PORT = "https://127.0.0.1:7443", "tls://127.0.0.1:7444", 2222
Remote = Callable[[str, bool], Sequence[str]]
"""Returns the command line that runs a command remotely, with or without a terminal."""


def measure(megabytes: int = 500) -> Iterator[BenchmarkResult]:
    systems = ["rmctl", "ssh", *(["nomad"] if "RMCTL_PEER_PROGRAMS" in os.environ else [])]
    runs = {system: run_isolated("transfer", system, megabytes, __name__) for system in systems}
    ours = runs.pop("rmctl")
    ratios = {peer: ours["seconds"] / run["seconds"] for peer, run in runs.items()}
    is_fast = ratios["ssh"] <= 3 or ratios.get("nomad", 1) < 1
    text = f"{ours['seconds']:.2f} s, {megabytes / ours['seconds']:.0f} MB/s"
    yield BenchmarkResult(f"{megabytes} MB through exec", text, "≤ 3 × ssh, or faster than nomad", is_fast)
    for peer, ratio in ratios.items():
        yield BenchmarkResult(f"  {peer}", f"{runs[peer]['seconds']:.2f} s; rmctl takes {ratio:.2f} ×")
    text = ", ".join(f"{name} {ours[f'{name}.cpu']:.2f} s" for name in ("server", "agent"))
    yield BenchmarkResult("  CPU time", text)
    for name, key, max_ms in (("keystroke", "keystroke", 5), ("exec true, with the CLI", "open", None)):
        text = "; ".join(f"{system} {run[key] * 1000:.2f} ms" for system, run in {"rmctl": ours, **runs}.items())
        yield BenchmarkResult(name, text, f"≤ {max_ms} ms" if max_ms else "", max_ms and ours[key] * 1000 <= max_ms)

    loaded = run_isolated("load", "rmctl", 1, __name__)
    for name in ("server", "agent"):
        growth = loaded[f"{name}.stalled"] / MB
        yield BenchmarkResult(f"stalled reader: {name}", f"{growth:+.1f} MB", "≤ 8 MB", growth <= 8)
    yield BenchmarkResult("four streams, default limit", f"{loaded['rate'] / MB:.0f} MB/s in total")
    for name in ("API write", "heartbeat"):
        idle, busy, tail = (loaded[f"{name}.{key}"] * 1000 for key in ("idle", "busy", "tail"))
        text = f"{idle:.2f} → {busy:.2f} ms, {busy / idle:.2f} ×; p95 {tail:.1f} ms"
        yield BenchmarkResult(f"  {name}", text, "≤ 2 × idle", busy <= 2 * idle)


class RemoteRmctl(Rmctl):
    """One job, whose agent and clients reach the server through TLS. The node `probe` has no agent."""

    def __init__(self) -> None:
        super().__init__()
        self._data.mkdir(mode=0o700)
        prepare_directory(self._data, ["probe"])
        listeners = (f"--http={HTTP_ADDRESS}", f"--agents={AGENTS_ADDRESS}")
        self.start_daemon("server", "rmctl", "server", f"--data={self._data}", *listeners)
        until(lambda: self.serves("/readyz"), "the server")
        self.agents_socket, self._agents_address = self._agents_address, AGENTS_ADDRESS
        self.add_node("agent")
        _start_job(self)
        os.environ.update(
            RMCTL_TOKEN=self.run("rmctl", "config", "token", "bench", "--role=admin").strip(),
            RMCTL_SERVER=HTTP_ADDRESS,
            RMCTL_AUTHORITY=str(self._data / "tls" / "ca.pem"),
        )
        self.processes = {name: psutil.Process(daemon.pid) for name, daemon in self.daemons.items()}

    def remote(self, command: str, terminal: bool) -> Sequence[str]:
        return ("rmctl", "exec", *(["-it"] if terminal else []), "box/main", "--", *command.split())


def _start_job(scheduler: Scheduler) -> None:
    scheduler.watch()
    scheduler.submit(["box"], SLEEP)
    scheduler.wait("box", 1, "running")


def _start_nomad() -> Remote:
    nomad = Nomad()
    nomad.start_server()
    nomad.add_node("agent")
    _start_job(nomad)
    allocation = nomad.get("/v1/allocations")[0]["ID"]
    return lambda command, tty: ("nomad", "alloc", "exec", f"-i={tty}", f"-t={tty}", allocation, *command.split())


def _start_sshd() -> Remote:
    """Start an SSH server with the default ciphers. One key identifies both the host and the user."""
    key = Path("key").resolve()
    subprocess.run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key), check=True)
    Path("known_hosts").write_text(f"[127.0.0.1]:{SSH_PORT} {key.with_suffix('.pub').read_text()}")
    subprocess.run(("sh", "-c", "mount -t tmpfs -o mode=755 tmpfs /run && mkdir /run/sshd"), check=True)
    options = (f"ListenAddress=127.0.0.1:{SSH_PORT}", f"AuthorizedKeysFile={key}.pub", "StrictModes=no")
    options += (f"SetEnv=HOME={key.parent}",)  # the user's shell startup files would slow down each command
    subprocess.run(("/usr/sbin/sshd", "-f", os.devnull, "-h", key, *(f"-o{text}" for text in options)), check=True)
    client = ("ssh", "-qF", os.devnull, f"-i{key}", f"-p{SSH_PORT}", "-oUserKnownHostsFile=known_hosts")
    until(lambda: subprocess.call((*client, "-n", "127.0.0.1", "true")) == 0, "sshd", 0.2)
    return lambda command, terminal: (*client, "-tt" if terminal else "-T", "127.0.0.1", command)


def transfer(system: str, megabytes: int) -> dict[str, float]:
    processes: dict[str, psutil.Process] = {}
    if system == "rmctl":
        os.environ["RM_SERVER_STREAMMIBPERSECOND"] = "0"
        rmctl = RemoteRmctl()
        remote, processes = rmctl.remote, rmctl.processes
    else:
        remote = {"ssh": _start_sshd, "nomad": _start_nomad}[system]()
    values = {"open": median(elapsed(partial(_download, remote, 0)) for _ in range(5))}
    values["keystroke"] = _keystroke_seconds(remote)
    before = {name: sum(process.cpu_times()[:2]) for name, process in processes.items()}
    values["seconds"] = median(elapsed(partial(_download, remote, megabytes * MB)) for _ in range(ROUNDS))
    for name, process in processes.items():
        values[f"{name}.cpu"] = (sum(process.cpu_times()[:2]) - before[name]) / ROUNDS
    return values


def _download(remote: Remote, size: int) -> None:
    with _running(remote(f"head -c {size} /dev/zero", False)) as client:
        received = int(subprocess.check_output(("wc", "-c"), stdin=client.stdout))
        assert (received, client.wait()) == (size, 0)


def _keystroke_seconds(remote: Remote) -> float:
    """Return the median time until the remote terminal has echoed a key."""
    master, slave = os.openpty()

    def press() -> None:
        os.write(master, b"x")
        assert os.read(master, 1) == b"x"

    command = ("setsid", "--ctty", *remote("cat /etc/passwd -", True))
    with _running(command, stdin=slave, stdout=slave):
        screen = b""
        while screen.count(b"\n") < Path("/etc/passwd").read_text().count("\n"):  # the local echo is off by then
            screen += os.read(master, 65536)
        return median(_sample(press, KEYSTROKES))


def load() -> dict[str, float]:
    rmctl = RemoteRmctl()
    endless, values = rmctl.remote("cat /dev/zero", False), {}
    _download(rmctl.remote, 0)
    before = {name: process.memory_info().rss for name, process in rmctl.processes.items()}
    with _running(endless) as client:
        assert client.stdout.read(1)
        time.sleep(STALL_SECONDS)
        for name, process in rmctl.processes.items():
            values[f"{name}.stalled"] = process.memory_info().rss - before[name]

    with _heartbeat_sender(rmctl) as heartbeat, ExitStack() as streams:
        probes = {"API write": partial(_write, rmctl), "heartbeat": heartbeat}
        for name, probe in probes.items():
            values[f"{name}.idle"] = median(_sample(probe, SAMPLES))
        clients = [streams.enter_context(_running(endless, stdout=subprocess.DEVNULL)) for _ in range(4)]
        until(lambda: all(_written_bytes(client) > MB for client in clients), "four streams")
        written, began = sum(map(_written_bytes, clients)), time.monotonic()
        for name, probe in probes.items():
            samples = _sample(probe, SAMPLES)
            values |= {f"{name}.busy": median(samples), f"{name}.tail": percentile(samples, 0.95)}
        values["rate"] = (sum(map(_written_bytes, clients)) - written) / (time.monotonic() - began)
        assert [client.poll() for client in clients] == [None] * 4
    return values


def _write(rmctl: Rmctl) -> None:
    patch = {"metadata": {"annotations": {"bench": str(time.monotonic_ns())}}}
    with closing(rmctl.connect()) as connection:
        connection.request("PATCH", f"{API}/pools/default", json.dumps(patch).encode(), {"Content-Type": MERGE_PATCH})
        response = connection.getresponse()
        body = response.read()
    assert response.status == 200, body


@contextmanager
def _heartbeat_sender(rmctl: RemoteRmctl) -> Iterator[Callable[[], None]]:
    """Yield a function that sends a heartbeat and waits until the server has stored it."""
    outgoing, numbers = queue.SimpleQueue[wire.Up | None](), count(1)

    def send() -> None:
        seq = next(numbers)
        outgoing.put(wire.Up(heartbeat=wire.Heartbeat(seq=seq)))
        while next(incoming).ack.heartbeat != seq:
            pass

    with grpc.insecure_channel(rmctl.agents_socket) as channel:
        incoming = AgentsStub(channel).Session(iter(outgoing.get, None))
        outgoing.put(wire.Up(hello=a_hello("probe")))
        next(incoming)
        yield send
        outgoing.put(None)


def _sample(work: Callable[[], object], number: int) -> list[float]:
    samples = []
    for _ in range(number):
        time.sleep(PAUSE_SECONDS)
        samples.append(elapsed(work))
    return samples


def _written_bytes(client: subprocess.Popen[bytes]) -> int:
    return psutil.Process(client.pid).io_counters().write_chars


@contextmanager
def _running(
    command: Sequence[str], stdin: int = subprocess.DEVNULL, stdout: int = subprocess.PIPE
) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdin=stdin, stdout=stdout) as process:
        try:
            yield process
        finally:
            process.kill()


def main(scenario: str, system: str, size: str) -> None:
    prepare_namespaces()
    print(json.dumps(transfer(system, int(size)) if scenario == "transfer" else load()))


if __name__ == "__main__":
    main(*sys.argv[1:])
