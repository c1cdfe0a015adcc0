"""Commands, archives and port addresses through a real Podman."""

from __future__ import annotations

import io
import json
import os
import subprocess
import tarfile
import termios
from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.agent.containers import addresses
from rmctl.agent.containers.engine import Engine, EngineError, EngineNotFound, PathStat
from rmctl.agent.containers.ports import find_port_addresses
from rmctl.agent.jobs.containers import RUNNER
from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, ContainerNode, a_container_node

pytestmark = pytest.mark.needs(*NETWORK_PROGRAMS)
CONTENT = bytes(range(256)) * 8192
"""Larger than the socket buffers."""


@pytest.fixture(scope="module")
def node() -> Iterator[ContainerNode]:
    with a_container_node() as node:
        node.podman(
            "run", "-d", "--name=box", "--ip=10.88.0.7", "-p8080:80", "--user=1000:1001", IMAGE, "sleep", "1000"
        )
        node.socket.with_name("started").write_text(json.dumps({"socket": str(node.socket)}))
        yield node


@pytest.fixture
def engine(node: ContainerNode) -> Iterator[Engine]:
    with Engine(node.socket) as engine:
        yield engine


def wrapped(node: ContainerNode, *command: str) -> list[str]:
    return [*RUNNER, "exec", str(node.socket.with_name("started")), "box", *command]


def chunks_of_archive(name: str) -> Iterator[bytes]:
    archive, entry = io.BytesIO(), tarfile.TarInfo(name)
    entry.size, entry.uid = len(CONTENT), 5
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(entry, io.BytesIO(CONTENT))
    archive.seek(0)
    return iter(lambda: archive.read(50_000), b"")


def test_a_terminal_has_its_size_from_the_start(node: ContainerNode) -> None:
    master, slave = os.openpty()
    with os.fdopen(master, "rb", buffering=0) as screen, os.fdopen(slave, "rb") as terminal:
        termios.tcsetwinsize(terminal, (33, 99))
        command = wrapped(node, "sh", "-c", "echo $TERM $(stty size)")
        subprocess.run(command, stdin=terminal, stdout=terminal, env={"TERM": "vt52"}, check=True)
        assert screen.readline() == b"vt52 33 99\r\n"


def test_a_missing_program_is_not_mistaken_for_lost_output(node: ContainerNode) -> None:
    result = subprocess.run(wrapped(node, "missing"), input=CONTENT, capture_output=True, check=False)
    assert (result.returncode, b"incomplete" in result.stderr) == (127, False)


def test_an_uploaded_file_belongs_to_the_containers_user_and_downloads_unchanged(engine: Engine) -> None:
    engine.upload_archive("box", "/", chunks_of_archive("data"))
    with tarfile.open(fileobj=io.BytesIO(b"".join(engine.download_archive("box", "/data")))) as tar:
        files = [(entry.name, entry.uid, entry.gid, tar.extractfile(entry).read()) for entry in tar]
    assert files == [("data", 1000, 1001, CONTENT)]


def test_an_upload_never_replaces_a_directory_and_reports_the_engines_reason(engine: Engine) -> None:
    with pytest.raises(EngineError, match="/bin"):
        engine.upload_archive("box", "/", chunks_of_archive("bin"))
    assert engine.find_path("box", "/bin") == PathStat(is_directory=True, link_target="")


def test_a_path_is_a_file_or_a_link_or_missing(engine: Engine) -> None:
    found = [engine.find_path("box", path) for path in ("/bin/busybox", "/bin/sh", "/missing")]
    assert found == [PathStat(False, ""), PathStat(False, "/bin/busybox"), None]
    with pytest.raises(EngineNotFound):
        next(engine.download_archive("box", "/missing"))


@pytest.mark.parametrize(("name", "lookalike"), [("[id]", "i"), ("[slug]", "other"), ("b?", "bc"), ("c\\d", "cd")])
def test_a_path_is_not_a_pattern(engine: Engine, name: str, lookalike: str) -> None:
    for directory in (name, lookalike):
        engine.upload_archive("box", "/", chunks_of_archive(f"{directory}/in-{directory}"))
    assert engine.find_path("box", f"/{name}") == PathStat(is_directory=True, link_target="")
    with tarfile.open(fileobj=io.BytesIO(b"".join(engine.download_archive("box", f"/{name}")))) as tar:
        assert tar.getnames() == [name, f"{name}/in-{name}"]


def test_a_port_is_reached_at_the_containers_address(
    node: ContainerNode, engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "routes").write_text(node.run("cat", "/proc/self/net/route").stdout)
    monkeypatch.setattr(addresses, "ROUTES", tmp_path / "routes")
    assert find_port_addresses(engine, "box", 81, node.address) == (("10.88.0.7", 81),)


def test_without_a_route_only_a_published_port_is_reachable(
    node: ContainerNode, engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "routes").touch()
    monkeypatch.setattr(addresses, "ROUTES", tmp_path / "routes")
    found = [find_port_addresses(engine, "box", port, node.address) for port in (80, 81)]
    assert found == [(("127.0.0.1", 8080),), ()]


def test_a_port_on_the_host_network_is_reached_like_that_of_a_process(node: ContainerNode, engine: Engine) -> None:
    node.podman("create", "--name=open", "--network=host", IMAGE)
    assert find_port_addresses(engine, "open", 80, node.address) == (("127.0.0.1", 80), (node.address, 80))
