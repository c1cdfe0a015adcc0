"""The machines, servers and agents of a day, on a network of their own."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import IO, Any

import httpx2
import psutil

from tests.day.judgements import Process
from tests.day.ledger import Ledger
from tests.day.workload import version_of
from tests.support.container_nodes import NETWORK_PROGRAMS, a_container_node
from tests.support.fleet import COMMAND, Fleet, Popen
from tests.support.forks import forking_command
from tests.support.http_serving import a_document
from tests.support.lan import SERVER, Lan
from tests.support.postgres import Postgres
from tests.support.servers import API
from tests.support.waiting import until

PROGRAMS = (*NETWORK_PROGRAMS, "ip", "haproxy", "restic", "rsync")
NODES = ("a", "b", "c", "d")
CONTAINER_NODES = ("a", "b")
EDGE_NODE = "d"
AGENT_PORTS = {"one": 7443, "two": 7444}
COMMAND_TIMEOUT_SECONDS = 90


class Site(Lan):
    """There is one server on SQLite, and two on PostgreSQL. `daemons` has the process of each server and agent."""

    def __init__(self, directory: Path, client: Sequence[str], store: str) -> None:
        super().__init__(directory)
        self.environment.pop("RMCTL_POSTGRES", None)
        self.command = client
        self.shared, self.backups = directory / "shared", directory / "backups"
        self.shared.mkdir()
        self.backups.mkdir()
        for program in ("job.py", "writer.sh"):
            shutil.copy(Path(__file__).with_name(program), self.shared)
        self.ledger = Ledger(self.shared / "ledger")
        self.servers = {"one": directory, "two": directory / "two"} if store else {"one": directory}
        self.daemons: dict[str, Popen] = {}
        self.down: set[str] = set()
        """The servers and nodes that have an outage."""
        self.engines: dict[str, Path] = {}
        self._store = store
        self._turns = count()

    def start(self, name: str) -> None:
        """Start a server or an agent, and wait until it is ready."""
        if name in self.servers:
            store = ("--store", self._store) if self._store else ()
            listener = f"tls://{SERVER}:{AGENT_PORTS[name]}"
            process = self._start("server", "--data", str(self.servers[name]), "--agents", listener, *store)
        elif name in self.nodes:
            process = self.restart_agent(name, *self._agent_flags(name))
        else:
            labels = ("--label=edge=yes",) if name == EDGE_NODE else ()
            process = self.joined(name, self.ok("node", "token", name, *labels).strip(), *self._agent_flags(name))
        self.daemons[name] = process.popen
        assert process.line, f"{name} did not start: see its log"

    def _agent_flags(self, name: str) -> tuple[str, ...]:
        servers = ",".join(f"tls://{SERVER}:{AGENT_PORTS[server]}" for server in self.servers)
        engine = f"unix:{self.engines[name]}" if name in self.engines else "none"
        return (
            *(f"--server={servers}", f"--address={self.machines[name].ip}", f"--data={self.directory}/agents/{name}"),
            *("--capacity=4", "--no-gpus", f"--engine={engine}", f"--share={self.shared}", f"--share={self.backups}"),
        )

    def _spawn(self, args: Sequence[str], stdin: IO[str], stderr: IO[str]) -> Popen:
        """Unlike `Lan.on`, this is safe while other threads start processes."""
        if args[0] == "server":
            name = next(name for name, directory in self.servers.items() if str(directory) == args[2])
            machine, environment = self.hub, self.environment | {"RM_SERVER_NAME": name}
        elif args[0] == "agent":
            machine, environment = self.machines[args[2]], self.environment
        else:
            return super()._spawn(args, stdin, stderr)
        streams = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": stderr}
        return subprocess.Popen([*machine.enter, *COMMAND, *args], env=environment, text=True, **streams)

    def note(self, text: str) -> None:
        with (self.directory / "operator.log").open("a") as log:
            print(time.strftime("%T", time.gmtime()), text.strip().replace("\n", "\n    "), file=log)

    def _socket(self) -> Path:
        """Wait until a server is up. If both are, they take turns."""
        names = until(lambda: sorted(self.servers.keys() - self.down), timeout=180)
        return self.servers[names[next(self._turns) % len(names)]] / "rmctl.sock"

    def operate(self, *args: str, stdin: str = "") -> bool:
        """Run a command that the fleet may refuse, and return whether it succeeded."""
        environment = self.environment | {"RMCTL_SERVER": f"unix:{self._socket()}"}
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen([*self.command, *args], env=environment, text=True, **streams) as command:
            try:
                output, _ = command.communicate(stdin, COMMAND_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                command.terminate()  # SIGKILL would not reach the forked command
                output, _ = command.communicate()
        self.note(f"rmctl {' '.join(args)}: exit {command.returncode}\n{output}")
        assert "--help" not in output, f"the command line is invalid: {output}"
        return command.returncode == 0

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request until a server responds. Returns None if the server refuses it."""

        def send() -> httpx2.Response | None:
            transport = httpx2.HTTPTransport(uds=str(self._socket()), verify=False)
            with suppress(httpx2.TransportError), httpx2.Client(transport=transport, timeout=20) as client:
                return client.request(method, API + path, json=body)
            return None

        response = until(send, lambda response: response is not None and response.status_code != 503, timeout=180)
        if not response.is_success:
            self.note(f"{method} {path}: {response.status_code} {response.text}")
            return None
        return response.json()

    def put(self, kind: str, name: str, spec: Any) -> bool:
        batch = {"documents": [a_document(kind, name, spec)], "fieldManager": "rmctl", "force": True}
        return self.request("POST", "/batch", batch) is not None

    def resources(self, kind: str) -> dict[str, Any]:
        items = self.request("GET", f"/{kind}s")["items"]
        separator = "/" if kind in ("job", "volume") else "."
        return {item["metadata"]["name"].replace(".", separator): item for item in items}

    def job_processes(self) -> dict[Process, psutil.Process]:
        """The jobs in the machine's process table, including those in containers."""
        jobs = {}
        for process in psutil.process_iter():
            with suppress(psutil.Error, KeyError):  # it has just exited
                command = process.cmdline()
                if any(word.startswith(str(self.ledger.path)) for word in command) and version_of(command):
                    names = process.environ()
                    job = Process(names["RM_JOB"], names["RM_NODE"], names["RM_INSTANCE"], version_of(command))
                    jobs.setdefault(job, process)
        return jobs

    def stop_jobs(self) -> None:
        for daemon in self.daemons.values():
            daemon.send_signal(signal.SIGCONT)
        Fleet.end(self)
        self.nodes.clear()


@contextmanager
def a_site(directory: Path, *, postgres: bool) -> Iterator[Site]:
    with ExitStack() as stack:
        store = stack.enter_context(closing(Postgres("fsync = off"))).create() if postgres else ""
        site = Site(directory, stack.enter_context(forking_command(directory / "fork.sock")), store)
        stack.callback(site.end)
        stack.enter_context(_relaying_to(site.ledger.path))
        for name in NODES:
            machine = site.add_machine(name)
            if name in CONTAINER_NODES:
                site.engines[name] = stack.enter_context(a_container_node(machine.ip, enter=machine.enter)).socket
        stack.callback(site.stop_jobs)  # while the engines are still there to stop them
        site.start("one")
        if postgres:
            site.servers["two"].mkdir(0o700)
            shutil.copytree(directory / "secrets", site.servers["two"] / "secrets")
            site.start("two")
        yield site


@contextmanager
def _relaying_to(ledger: Path) -> Iterator[None]:
    """A job with a writable host directory cannot move, so containers record through a FIFO in a read-only mount."""
    os.mkfifo(fifo := ledger.with_suffix(".fifo"))
    with (
        fifo.open("r+b", buffering=0) as source,
        ledger.open("ab") as target,
        subprocess.Popen(["cat"], stdin=source, stdout=target) as relay,
    ):
        try:
            yield
        finally:
            relay.kill()
