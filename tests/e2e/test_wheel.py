"""The wheel, in a virtual environment of its own: it is whole, and a server, a node and a job run from it."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

from rmctl.cli.commit import COMMIT_FILE, find_commit
from tests.architecture.tree import ROOT
from tests.support.fleet import a_fleet

BUNDLE = """
apiVersion: rmctl/v1
kind: bundle
metadata: {name: hello}
spec:
  pool: default
  jobs:
    - jobName: main
      command: [sh, -c, "echo from the wheel; exec sleep 1000"]
      requirements: {requiredCapacity: 0.1, onRuntimeFailure: avoidSpare}
"""
WHERE = "from rmctl import cli; from rmctl.store.db import schema; print(cli.__file__, schema._own_migrations())"
NAMES = ("agent", "api", "cli", "controllers", "placement", "resources", "store")
QUIET = ("-q", "--no-deps", "--no-index", "--no-build-isolation", "--disable-pip-version-check")


def build(form: str, folder: Path) -> Path:
    command = [sys.executable, "-m", "hatchling", "build", "-t", form, "-d", str(folder)]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    (made,) = folder.iterdir()
    return made


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("wheel", tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module", params=["wheel", "sdist", "git"])
def programs(request: pytest.FixtureRequest, wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The programs of an environment that holds this package, and borrows the libraries of the tests' own."""
    source = str(wheel)
    if request.param == "sdist":
        source = str(build("sdist", tmp_path_factory.mktemp("sdist")))
    elif request.param == "git":
        source = f"git+file://{ROOT}"
    folder = tmp_path_factory.mktemp("environment")
    venv.create(folder, with_pip=True)
    python = folder / "bin" / "python"
    query = [python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))"]
    packages = Path(subprocess.run(query, check=True, capture_output=True, text=True).stdout.strip())
    libraries = {sysconfig.get_path("purelib"), sysconfig.get_path("platlib")}
    (packages / "libraries.pth").write_text("".join(f"{path}\n" for path in sorted(libraries)))
    ran = subprocess.run([python, "-m", "pip", "install", *QUIET, source], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return folder / "bin"


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A project with packages of its own that are called as ours are, first on the path and the working folder."""
    for name in NAMES:
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text(f'OWNER = "the project\'s {name}"\n')
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_the_wheel_carries_all_that_a_server_reads(wheel: Path) -> None:
    """Every file of the packages and the migrations, and nothing of the tests."""
    names = set(zipfile.ZipFile(wheel).namelist())
    roots = ("resources", "placement", "store", "controllers", "api", "agent", "cli", "rmctl")
    here = [path for root in (*roots, "migrations") for path in (ROOT / root).rglob("*") if path.is_file()]
    tree = {str(path.relative_to(ROOT)) for path in here if "__pycache__" not in path.parts}
    wanted = {name if name.startswith("rmctl/") else f"rmctl/{name}" for name in tree}
    extra = {name for name in names if not name.startswith("rmctl_fleet-")} - wanted
    assert (wanted - names, {name for name in extra if not name.startswith("rmctl/")}) == (set(), set())


def test_the_wheel_records_its_commit(wheel: Path) -> None:
    assert zipfile.ZipFile(wheel).read(f"rmctl/{COMMIT_FILE}").decode() == f"{find_commit()}\n"


@pytest.mark.one_of("installations")
def test_every_installation_runs_a_server_a_node_and_a_job_beside_packages_of_the_same_names(
    programs: Path, project: Path
) -> None:
    def python(code: str) -> list[str]:
        command = [programs / "python", "-c", code]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.split("\n")

    assert [part.startswith(str(programs.parent)) for part in python(WHERE)[0].split()] == [True, True]
    assert python("import rmctl.testing, store; print(store.OWNER)")[0] == "the project's store"
    with a_fleet([str(programs / "rmctl")]) as fleet:
        assert fleet.server().line.startswith("rmctl server ready")
        fleet.agent("mybox", "--capacity", "2")
        ran = fleet.rmctl("apply", "-f", "-", "--wait", stdin=BUNDLE)
        assert (ran.code, ran.out) == (0, "bundle/hello created\n"), ran.err
        assert fleet.rmctl("logs", "hello/main").out == "from the wheel\n"
        assert fleet.rmctl("version").out.split()[:1] == ["rmctl"]
