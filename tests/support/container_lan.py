"""A LAN whose machines have container engines, and so their own bridges and firewall rules."""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from rmctl.agent.jobs.cleanup import stop_all
from tests.support import container_nodes
from tests.support.builders import a_pool
from tests.support.cli_runs import CliResult
from tests.support.container_engine import running_process, wait_for_engine
from tests.support.container_nodes import NETWORK_PROGRAMS, ContainerNode, a_container_node
from tests.support.lan import PATH, SERVER, Lan, Machine
from tests.support.waiting import until

LAN_PROGRAMS = (*NETWORK_PROGRAMS, "curl", "docker-registry", "ip", "nft")
REGISTRY = f"{SERVER}:5000"
IMAGE = f"{REGISTRY}/busybox:1"
"""The engines agree on an image's digest only if they have pulled it."""
HAS_DOCKER = bool(shutil.which("dockerd", path=PATH))


class ContainerLan(Lan):
    def __init__(self, directory: Path, engines: ExitStack) -> None:
        super().__init__(directory)
        self.engines: dict[str, ContainerNode] = {}
        self.addresses: dict[str, str] = {}
        """The `--address` of the nodes that do not use their machine's."""
        self.flags: tuple[str, ...] = ("--no-gpus",)
        """Further options of every agent."""
        self._stack = engines

    def add_node(self, name: str, *labels: str, prefers_docker: bool = False) -> Machine:
        machine = self.machines.get(name) or self.add_machine(name)
        if prefers_docker and HAS_DOCKER:
            self.engines[name] = self._stack.enter_context(_a_docker_node(machine))
        else:
            machine.run(
                f"printf '[[registry]]\\nlocation=\"{REGISTRY}\"\\ninsecure=true' >/etc/containers/registries.conf"
            )
            self.engines[name] = self._stack.enter_context(a_container_node("127.0.0.2", enter=machine.enter))
            if len(self.engines) == 1:
                self._start_registry()
                self.engines[name].podman("push", container_nodes.IMAGE, f"docker://{IMAGE}")
        return self.join(name, *labels)

    def _start_registry(self) -> None:
        storage = {"filesystem": {"rootdirectory": str(self.directory / "images")}}
        settings = self.directory / "registry.yml"
        settings.write_text(json.dumps({"version": 0.1, "storage": storage, "http": {"addr": REGISTRY}}))
        self.spawn(self.hub, "docker-registry", "serve", str(settings))
        until(lambda: request_from(self.hub, f"{REGISTRY}/v2/") == "{}")

    def _agent_flags(self, name: str) -> tuple[str, ...]:
        engine = f"--engine=unix:{self.engines[name].socket}"
        address = f"--address={self.addresses.get(name, self.machines[name].ip)}"
        return (*super()._agent_flags(name), engine, address, *self.flags)

    def stop_jobs(self) -> None:
        """Call this before the engines stop, or a shim that has missed its container's exit waits for its engine."""
        for name, agent in self.agents.items():
            agent.popen.kill()
            agent.popen.wait()
            stop_all(self.directory / "agents" / name, grace=0)

    def compose(self, text: str, *flags: str) -> CliResult:
        (path := self.directory / "compose.yaml").write_text(text)
        return self.rmctl("apply", "-f", str(path), *flags)

    def deploy(self, text: str, *flags: str) -> str:
        result = self.compose(text, "--wait", "--timeout=100s", *flags)
        assert result.code == 0, f"{result}\n{self.ok('get', 'jobs', '-A')}\n{self.agent_log()}"
        return result.out

    def agent_log(self) -> str:
        return (self.directory / "agent.log").read_text()[-3000:]

    def statuses(self, project: str = "default") -> dict[str, dict]:
        """Return the status of each primary job that is not a proxy, by BUNDLE/JOB."""
        jobs = json.loads(self.ok("get", "jobs", "-n", project, "-o", "json"))["items"]
        own = (job for job in jobs if job["spec"]["role"] == "primary" and not job["spec"].get("proxy"))
        return {f"{job['spec']['bundle']}/{job['spec']['jobName']}": job["status"] for job in own}

    def instances(self) -> dict[str, tuple[str, int]]:
        return {name: (status.get("node"), status.get("attempt")) for name, status in self.statuses().items()}

    def shell(self, job: str, script: str, *flags: str) -> str:
        result = self.rmctl("exec", job, *flags, "--", "sh", "-c", f"({script}) 2>&1; true")
        assert result.code == 0, result
        return result.out.strip()

    def tables(self, name: str) -> list[str]:
        return [line for line in self.machines[name].run("nft list tables").splitlines() if "rmctl" in line]


def request_from(machine: Machine, url: str) -> str:
    """Return the page, or else curl's exit code: 7 if it is refused, and 28 after two seconds without a response."""
    return machine.run(f"curl -gs --connect-timeout 2 {url} || echo $?").strip()


@contextmanager
def _a_docker_node(machine: Machine) -> Iterator[ContainerNode]:
    with tempfile.TemporaryDirectory(prefix="rmctl-node-") as name:
        socket = Path(name) / "docker.sock"
        command = [*machine.enter, "dockerd", f"--host=unix://{socket}", f"--data-root={name}/data"]
        command.append(f"--insecure-registry={REGISTRY}")
        with running_process(command, {"PATH": PATH}, Path(name) / "log") as process:
            wait_for_engine(process, socket)
            try:
                yield ContainerNode(machine.ip, socket, 0, "", {})
            finally:
                docker = f"docker -H unix://{socket}"
                machine.run(f"{docker} ps -aq | xargs -r {docker} rm -f")


@contextmanager
def a_container_lan(**environment: str) -> Iterator[ContainerLan]:
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, ExitStack() as cleanup:
        engines = ExitStack()
        lan = ContainerLan(Path(directory), engines)
        lan.environment |= environment
        lan.cwd = lan.directory
        cleanup.callback(lan.end)
        cleanup.enter_context(engines)
        cleanup.callback(lan.stop_jobs)
        lan.start_server()
        tiers = [{"name": "local", "kind": "local-servers", "scaleOut": "fixed", "packingStrategy": "spread"}]
        lan.apply("pool", "default", a_pool(tiers=tiers))
        yield lan


def serving(page: str, *ports: int) -> str:
    """Return the lines of a compose service that serves a page on these ports."""
    servers = "".join(f"httpd -p {port} -h /; " for port in ports)
    command = f"echo {page} >/index.html; touch /well; {servers}exec sleep 9999"
    return f'image: {IMAGE}\n    stop_grace_period: 1s\n    init: true\n    command: [sh, -c, "{command}"]'
