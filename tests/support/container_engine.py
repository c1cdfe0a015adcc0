"""Runs Podman and loopback registries in a temporary directory, and builds test images.

The tests of one worker share an engine. They get it from the fixture `site`, which resets it first.
"""

from __future__ import annotations

import base64
import io
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import tarfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import httpx2
import pytest

from rmctl.agent.containers.engine import Engine, EngineUnreachable
from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.records.effect import ApplyResult, Deferred
from tests.support.agent_world import World, a_world
from tests.support.waiting import POLL_SECONDS, TIMEOUT_SECONDS

CONTAINER_PROGRAMS = ("podman", "docker-registry", "busybox", "cni", "root")
USER, PASSWORD = "ana", "secret-of-the-test"
HTPASSWD = "ana:$2y$04$FWrBe4t9qc9y4p5VyiL9h.iVCA0HZgnLthBHlEkmTW3M8C0M5J9/K\n"
ENGINE = """\
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1000:1000"]
netns = "host"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
exit_command_delay = 3
lock_type = "file"
tmp_dir = "{directory}/state"
[network]
network_backend = "cni"
network_config_dir = "{directory}/networks"
"""
STORAGE = """\
[storage]
driver = "vfs"
graphroot = "{directory}/graph"
runroot = "{directory}/run"
"""
INSECURE = '[[registry]]\nlocation = "{registry}"\ninsecure = true\n'


class Site:
    """`socket` is the engine's socket. `registry` allows anonymous access; `private` requires a login."""

    def __init__(self, directory: Path, registry: Registry, private: Registry) -> None:
        self.directory = directory
        self._registry = registry
        self._private = private
        self.registry = registry.address
        self.private = private.address
        self.socket = directory / "engine.sock"
        self.login = directory / "logins"
        """The directory to use as DOCKER_CONFIG."""
        backend = os.environ.get("RMCTL_PODMAN_NETWORK", "cni")  # Podman 5 has only netavark
        settings = ENGINE.format(directory=directory).replace('"cni"', f'"{backend}"')
        self.environment = {
            **os.environ,
            "CONTAINERS_CONF": self._file("containers.conf", settings),
            "CONTAINERS_STORAGE_CONF": self._file("storage.conf", STORAGE.format(directory=directory)),
            "CONTAINERS_REGISTRIES_CONF": self._file(
                "registries.conf",
                "".join(INSECURE.format(registry=address) for address in (self.registry, self.private)),
            ),
            "REGISTRY_AUTH_FILE": self._file("auth.json", "{}"),
            "TMPDIR": str(directory),
        }
        self._shell_id = ""

    def install_shell(self) -> None:
        """Put the image `shell:1` into the public registry and the engine. `reset` returns to this state."""
        self.push_shell(f"{self.registry}/shell:1")
        self._shell_id = self.podman("pull", "--quiet", f"{self.registry}/shell:1").strip()
        shutil.copytree(self._registry.storage, self.directory / "initial-images")

    def reset(self) -> None:
        """Remove every container and volume, and every image but `shell:1`, from the engine and the registries."""
        transport = httpx2.HTTPTransport(uds=str(self.socket), verify=False)  # there is no TLS: skip loading the CAs
        with httpx2.Client(transport=transport, base_url="http://engine/v4.0.0/libpod", timeout=TIMEOUT_SECONDS) as api:
            # Listing through the API is several times cheaper than a podman command, and usually finds nothing.
            containers, volumes, images = (
                api.get(path).raise_for_status().json()
                for path in ("containers/json?all=true", "volumes/json", "images/json")
            )
        if containers:
            self.podman("rm", "--all", "--force", "--time=0")
        if volumes:
            self.podman("volume", "rm", "--all", "--force")
        if others := {image["Id"] for image in images} - {self._shell_id}:
            self.podman("rmi", "--force", "--ignore", *others)
        for registry in (self._registry, self._private):
            shutil.rmtree(registry.storage, ignore_errors=True)
        shutil.copytree(self.directory / "initial-images", self._registry.storage)

    def push(self, reference: str, content: bytes = b"") -> None:
        """Build a single-file image and push it to a registry, leaving no local copy."""
        self._push(reference, {"content": content})

    def push_shell(self, reference: str, version: str = "", env: Sequence[str] = (), volume: str = "") -> None:
        """Push an image with a shell, the file `/version`, and the NAME=VALUE variables in `env`."""
        busybox = Path("/bin/busybox").read_bytes()
        files = {"bin/busybox": busybox, "bin/sh": busybox, "version": version.encode()}
        changes = [*(f"ENV {variable}" for variable in env), *([f"VOLUME {volume}"] if volume else [])]
        self._push(reference, files, *(f"--change={change}" for change in changes))

    def push_scripts(self, reference: str, scripts: Mapping[str, str]) -> None:
        """Push an image with these shell scripts in /bin. Its default command is `main`."""
        files = {f"bin/{name}": f"#!/bin/sh\n{text}\n".encode() for name, text in scripts.items()}
        files |= dict.fromkeys(("bin/busybox", "bin/sh"), Path("/bin/busybox").read_bytes())
        self._push(reference, files, "--change", 'CMD ["main"]')

    def push_for_architecture(self, reference: str, architecture: str) -> None:
        """Push a manifest list whose only image is for this architecture."""
        self.push(f"{reference}-part")
        self.podman("manifest", "create", "list")
        self.podman(
            "manifest", "add", "--tls-verify=false", "--arch", architecture, "list", f"docker://{reference}-part"
        )
        self.podman("manifest", "push", "--tls-verify=false", "--rm", "list", f"docker://{reference}")

    def _push(self, reference: str, files: Mapping[str, bytes], *flags: str) -> None:
        layer = io.BytesIO()
        with tarfile.open(fileobj=layer, mode="w") as tar:
            for name, content in files.items():
                entry = tarfile.TarInfo(name)
                entry.size, entry.mode = len(content), 0o755
                if name == "bin/sh":  # a second copy of busybox would double the cost of every push and pull
                    entry.type, entry.linkname, entry.size = tarfile.LNKTYPE, "bin/busybox", 0
                tar.addfile(entry, io.BytesIO(content))
        self.podman("import", *flags, "-", reference, stdin=layer.getvalue())
        self.podman("push", "--creds", f"{USER}:{PASSWORD}", reference)
        self.podman("rmi", reference)

    def podman(self, *args: str, stdin: bytes = b"") -> str:
        result = subprocess.run(["podman", *args], env=self.environment, input=stdin, capture_output=True, check=False)
        assert result.returncode == 0, result.stderr.decode()
        return result.stdout.decode()

    def log_in(self, password: str = PASSWORD) -> None:
        """Store a login for the private registry, as `docker login` does."""
        self.login.mkdir(exist_ok=True)
        login = {"auth": base64.b64encode(f"{USER}:{password}".encode()).decode()}
        (self.login / "config.json").write_text(json.dumps({"auths": {self.private: login}}))

    def requests(self, repository: str) -> int:
        """The number of requests that the public registry has received for a repository."""
        return self._registry.log.read_text().count(f"/v2/{repository}/")

    @contextmanager
    def paused_registry(self) -> Iterator[None]:
        """Suspend the public registry, so that requests to it hang."""
        self._registry.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._registry.process.send_signal(signal.SIGCONT)

    @contextmanager
    def on_small_disk(self, directory: Path, size: str = "10m") -> Iterator[Path]:
        """Start a second engine with little image storage, and yield its socket."""
        directory.mkdir()
        socket_path = directory.with_suffix(".sock")
        storage = self._file("small.conf", STORAGE.format(directory=directory))
        environment = {**self.environment, "CONTAINERS_STORAGE_CONF": storage, "TMPDIR": str(directory)}
        serve = f"podman system service --time 0 unix://{socket_path}"
        mount = f"mount -t tmpfs -o size={size} tmpfs {directory} && exec {serve}"
        with running_process(
            ["unshare", "-m", "sh", "-c", mount], environment, self.directory / "small.log"
        ) as process:
            wait_for_engine(process, socket_path)
            yield socket_path

    def _file(self, name: str, text: str) -> str:
        (self.directory / name).write_text(text)
        return str(self.directory / name)


class Registry(NamedTuple):
    address: str
    process: subprocess.Popen[bytes]
    log: Path
    storage: Path


@contextmanager
def an_engine(directory: Path) -> Iterator[Site]:
    with _registry(directory / "open") as registry, _registry(directory / "private", login=True) as private:
        site = Site(directory, registry, private)
        with running_engine(site, site.socket):
            site.install_shell()
            yield site
            site.reset()  # a container would outlive the engine


@contextmanager
def running_engine(
    site: Site, path: Path, *, isolate_network: bool = False, devices: Path | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Start an engine with the site's images, and yield its process. `apart` gives it its own network namespace.

    `devices` is a Container Device Interface (CDI) spec file, visible only to this engine.
    """
    command = ["podman", "system", "service", "--time", "0", f"unix://{path}"]
    if devices is not None:
        mount = f"mount -t tmpfs tmpfs /run && mkdir /run/cdi /run/lock && cp {devices} /run/cdi"
        command = ["unshare", "--mount", "sh", "-c", f"{mount} && exec {shlex.join(command)}"]
    if isolate_network:
        command = ["unshare", "--net", "sh", "-c", f"busybox ip link set lo up && exec {shlex.join(command)}"]
    with running_process(command, site.environment, site.directory / "engine.log") as process:
        wait_for_engine(process, path)
        yield process


@contextmanager
def running_docker(directory: Path, *, containerd_store: bool) -> Iterator[Path]:
    """Start a Docker engine that leaves the machine's network and /run alone, and yield its socket."""
    path = directory / "docker.sock"
    settings = {
        "hosts": [f"unix://{path}"],
        "data-root": str(directory / "data"),
        "features": {"containerd-snapshotter": containerd_store},
        "bridge": "none",
        **dict.fromkeys(("iptables", "ip6tables", "ip-forward", "ip-masq"), False),
    }
    (directory / "daemon.json").write_text(json.dumps(settings))
    script = "mount -t tmpfs tmpfs /run && exec dockerd --config-file daemon.json"
    with running_process(["unshare", "--mount", "sh", "-c", script], dict(os.environ), directory / "log") as process:
        wait_for_engine(process, path)
        yield path


@contextmanager
def _registry(directory: Path, *, login: bool = False) -> Iterator[Registry]:
    directory.mkdir()
    settings: dict[str, Any] = {
        "version": 0.1,
        "storage": {"filesystem": {"rootdirectory": str(directory / "images")}, "delete": {"enabled": True}},
        "http": {"addr": "127.0.0.1:0"},  # another worker could take a port that was chosen in advance
    }
    if login:
        (directory / "users").write_text(HTPASSWD)
        settings["auth"] = {"htpasswd": {"realm": "test", "path": str(directory / "users")}}
    (directory / "settings.yml").write_text(json.dumps(settings))
    command, log = ["docker-registry", "serve", str(directory / "settings.yml")], directory / "log"
    with running_process(command, dict(os.environ), log) as process:
        _wait_for(process, lambda: _logged_address(log), IndexError)
        yield Registry(_logged_address(log), process, log, directory / "images")


def _logged_address(log: Path) -> str:
    """Raises IndexError until the registry is listening."""
    return re.findall(r'listening on (127\.0\.0\.1:\d+)"', log.read_text())[0]


@contextmanager
def running_process(
    command: Sequence[str], environment: dict[str, str], log: Path
) -> Iterator[subprocess.Popen[bytes]]:
    with (
        log.open("ab") as output,
        subprocess.Popen(command, env=environment, stdout=output, stderr=output, cwd=log.parent) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


def wait_for_engine(process: subprocess.Popen[bytes], path: Path) -> None:
    _wait_for(process, lambda: _list_images(path), EngineUnreachable)


def _list_images(path: Path) -> None:
    with Engine(path) as engine:
        engine.list_images()


def _wait_for(process: subprocess.Popen[bytes], probe: Callable[[], object], retry_on: type[Exception]) -> None:
    """Poll until the call succeeds. Fail if the process exits first."""
    while True:
        try:
            probe()
        except retry_on:
            assert process.poll() is None, f"{process.args!r} has exited"
            time.sleep(POLL_SECONDS)
        else:
            return


@pytest.fixture
def site(shared_engine: Site) -> Site:
    """Imported by the test modules that use it. It resets before a test, when the previous one's agents have exited."""
    shared_engine.reset()
    return shared_engine


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Imported by the test modules that use it."""
    async with a_world(tmp_path, heartbeat_seconds=1.0) as world:
        yield world


async def start(world: World, job: StartJob) -> ApplyResult:
    """Resend the start command after each heartbeat until the image has been pulled."""
    while True:
        response = await world.send(job)
        if not isinstance(response, Deferred) or response.code:
            return response
        await world.heartbeats(1)
