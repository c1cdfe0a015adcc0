"""Runs several servers on one PostgreSQL database, with agents and clients that use any available server."""

from __future__ import annotations

import json
import shutil
import signal
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import httpx2

from tests.support.builders import a_bundle, a_job_entry
from tests.support.fleet import Fleet, Process, a_fleet
from tests.support.postgres import query
from tests.support.waiting import POLL_SECONDS, until

API = "http://localhost/apis/rmctl/v1"
PROJECT = f"{API}/namespaces/default"
LOG_LINES = 20


class Servers:
    """Each server has its own name and directory. Agents store their data in the first server's directory."""

    def __init__(self, url: str, fleets: dict[str, Fleet]) -> None:
        self.url = url
        self.fleets = fleets
        self.first = next(iter(fleets.values()))
        self.running: dict[str, Process] = {}
        self.hung: dict[str, Process] = {}
        self._starts = self.first.directory / "starts"
        self._starts.touch()

    def start(self, name: str, *flags: str) -> None:
        fleet = self.fleets[name]
        if fleet is not self.first:
            shutil.copytree(self.first.directory / "secrets", fleet.directory / "secrets", dirs_exist_ok=True)
        fleet.environment |= {"RM_SERVER_NAME": name, "RM_SERVER_CADENCE_KEEPCHANGES": "10000000"}
        process = fleet.server("--store", self.url, *flags)
        assert "ready" in process.line, (fleet.directory / "server.log").read_text()
        self.running[name] = process

    def kill(self, name: str) -> None:
        process = self.running.pop(name).popen
        process.kill()
        process.wait()

    def configure(self, name: str, settings: str) -> tuple[str, str]:
        """Write a server's settings file, and return the flags that select it."""
        path = self.fleets[name].directory / "server.toml"
        path.write_text(settings)
        return "--config", str(path)

    def states(self, server: str) -> dict[str, str]:
        with self.client(server) as client:
            return {member["name"]: member["state"] for member in client.get(f"{API}/server/members").json()["items"]}

    def hang(self, name: str) -> None:
        self.hung[name] = self.running.pop(name)
        self.hung[name].popen.send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.running[name] = self.hung.pop(name)
        self.running[name].popen.send_signal(signal.SIGCONT)

    def add_agent(self, node: str, *servers: str) -> None:
        """Start an agent with the addresses of these servers, or of all servers by default."""
        addresses = ",".join(f"unix:{self.fleets[name].directory}/agents.sock" for name in servers or self.fleets)
        self.first.agent(node, "--server", addresses, "--capacity", "100")

    def client(self, name: str) -> httpx2.Client:
        transport = httpx2.HTTPTransport(uds=str(self.fleets[name].directory / "rmctl.sock"), verify=False)
        return httpx2.Client(transport=transport, timeout=20)

    def apply(self, bundle: str, server: str) -> bool:
        """Create a bundle whose job records each start. Returns False if the server does not confirm the write."""
        command = ["sh", "-c", f"echo {bundle} >>{self._starts}; exec sleep 100000"]
        spec = a_bundle(a_job_entry(command=command, requirements={"requiredCapacity": 2}), pool="default")
        document = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": bundle}, "spec": spec}
        with suppress(httpx2.TransportError), self.client(server) as client:
            response = client.post(f"{PROJECT}/bundles", json=document)
            assert response.status_code in (201, 409, 503), response.text
            return response.status_code != 503
        return False

    def starts(self) -> Counter[str]:
        """The number of starts per bundle."""
        return Counter(self._starts.read_text().split())

    def running_bundles(self) -> set[str]:
        rows = query(self.url, "SELECT name FROM resources WHERE kind = 'job' AND status::json->>'phase' = 'running'")
        return {name.partition(".")[0] for (name,) in rows}

    def nodes(self) -> dict[str, str | None]:
        """Map each node to the server that it is connected to."""
        return dict(query(self.url, "SELECT node, name FROM streams LEFT JOIN servers ON id = server"))

    def describe(self) -> str:
        """Each server's exit code, if any, and the end of its log."""
        lines = []
        for name, process in self.running.items():
            lines.append(f"server {name}: exit code {process.popen.poll()}")
            lines += (self.fleets[name].directory / "server.log").read_text().splitlines()[-LOG_LINES:]
        return "\n".join(lines)

    def errors(self) -> list[str]:
        """The errors that the servers have logged."""
        logs = [path.read_text() for fleet in self.fleets.values() for path in fleet.directory.glob("server.log")]
        return [line for log in logs for line in log.splitlines() if '"level": "error"' in line or "Traceback" in line]


class Watch:
    """Watches jobs on one server, and resumes from the last revision whenever the stream closes."""

    def __init__(self, servers: Servers, name: str) -> None:
        self._servers = servers
        self._name = name
        self._seen: list[int] = []
        self._latest: dict[str, int] = {}
        self._finished = threading.Event()
        threading.Thread(target=self._follow, daemon=True).start()

    def _follow(self) -> None:
        while not self._finished.wait(POLL_SECONDS):
            options = {"watch": "true", "resourceVersion": self._seen[-1] if self._seen else 1}
            with (
                suppress(httpx2.TransportError),
                self._servers.client(self._name) as client,
                client.stream("GET", f"{PROJECT}/jobs", params=options) as stream,
            ):
                for event in map(json.loads, filter(None, stream.iter_lines()) if stream.is_success else ()):
                    if event["type"] in ("ADDED", "MODIFIED", "DELETED"):
                        self._record(event["type"], event["object"]["metadata"])

    def _record(self, type_: str, metadata: dict[str, str]) -> None:
        """A job's latest revision is sent again when its node's agent loses or regains contact with every server."""
        uid, revision = metadata["uid"], int(metadata["resourceVersion"])
        if type_ != "MODIFIED" or self._latest.get(uid) != revision:
            self._seen.append(revision)
        self._latest[uid] = revision

    def finish(self) -> int:
        """Assert that every job revision was seen exactly once and in order, and return the count."""
        rows = query(self._servers.url, "SELECT revision FROM changes WHERE kind = 'job' ORDER BY revision")
        stored = [revision for (revision,) in rows]
        until(lambda: self._seen[-1:] >= stored[-1:])
        self._finished.set()
        for seen, logged in zip(self._seen, stored, strict=False):
            assert seen == logged, f"the watch on {self._name} got revision {seen}, but the change log has {logged}"
        return len(stored)


@contextmanager
def some_servers(url: str, names: str) -> Iterator[Servers]:
    """Create one server per letter of `names`, without starting any."""
    with ExitStack() as stack:
        servers = Servers(url, {name: stack.enter_context(a_fleet()) for name in names})
        try:
            yield servers
        finally:
            for name in list(servers.hung):
                servers.resume(name)
