"""The working directory of a container command that nobody follows."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, ContainerFleet, a_container_fleet

pytestmark = pytest.mark.needs(*NETWORK_PROGRAMS)


@pytest.fixture(scope="module")
def fleet() -> Iterator[ContainerFleet]:
    with a_container_fleet() as running:
        running.agent("box")
        yield running


def result_of(fleet: ContainerFleet, directory: Path, name: str, image: str, script: str) -> str:
    started = fleet.rmctl("run", "--detach", f"--name={name}", f"--image={image}", "--", "sh", "-c", script)
    assert "Write results to /rmctl" in started.err
    assert fleet.rmctl("wait", f"bundle/{name}", "--for=completed").code == 0
    copied = fleet.rmctl("cp", f"{name}:out", str(directory / "out"))
    assert copied.code == 0, copied.err
    return (directory / "out").read_text()


def test_files_in_the_working_directory_are_kept(fleet: ContainerFleet, tmp_path: Path) -> None:
    assert result_of(fleet, tmp_path, "plain", IMAGE, "echo run 42 >out") == "run 42\n"


def test_a_relative_path_into_the_image_still_works(fleet: ContainerFleet, tmp_path: Path) -> None:
    assert result_of(fleet, tmp_path, "relative", IMAGE, "./bin/busybox pwd >/rmctl/out") == "/\n"


@pytest.mark.night
@pytest.mark.parametrize(
    ("name", "change", "expected"), [("workdir", "WORKDIR=/bin", "/bin\n"), ("entrypoint", 'ENTRYPOINT=["env"]', "/\n")]
)
def test_an_image_keeps_its_own_directory(
    fleet: ContainerFleet, tmp_path: Path, name: str, change: str, expected: str
) -> None:
    host = fleet.hosts["box"]
    host.podman("create", f"--name={name}", IMAGE)
    host.podman("commit", f"--change={change}", name, f"docker.io/library/{name}:1")
    assert result_of(fleet, tmp_path, name, f"{name}:1", "pwd >/rmctl/out") == expected
