"""Installs and removes releases: virtual environments that never change once they are complete."""

from __future__ import annotations

import base64
import json
import re
import shutil
import sys
import tempfile
import zipfile
from importlib.metadata import Distribution, distributions
from pathlib import Path

from rmctl.cli.setup.host.system import ensure_file, read, run, run_step
from rmctl.resources.distributions import RELABEL
from rmctl.resources.installation import DISTRIBUTION, FROM_LOCK, LOCK, PIP_INSTALL, RELEASES, REQUIREMENTS

MARKER = "complete.json"
INSTALLERS = frozenset({"pip", "setuptools", "wheel", "uv"})


def stage(release: str, wheel: str, files: dict[str, str], extras: list[str]) -> None:
    """Install a release. `files` has the wheels in base64; if pip's is among them, no index is used.

    Scripts record their interpreter's path, so the environment is built under its final name, and marked last.
    """
    prefix = Path(release)
    shutil.rmtree(prefix, ignore_errors=True)
    prefix.mkdir(parents=True)
    try:
        with tempfile.TemporaryDirectory(dir=prefix) as scratch:
            for name, content in files.items():
                Path(scratch, name).write_bytes(base64.b64decode(content))
            _install(prefix, Path(scratch, wheel), extras)
        run(prefix / "bin/python", "-I", "-c", "import rmctl.agent.main")
        run_step(f'{RELABEL} "$1"', release)
        run("sync", "--file-system", prefix)
        ensure_file(prefix / MARKER, json.dumps({"python": sys.version, "packages": sorted(list_packages(prefix))}))
    except BaseException:
        shutil.rmtree(prefix)
        raise


def _install(prefix: Path, wheel: Path, extras: list[str]) -> None:
    scratch, python = wheel.parent, prefix / "bin/python"
    interpreter = Path(sys.executable).resolve()  # a standalone Python does not find its library through a link
    pip: list[str | Path]
    if pip_wheel := next(scratch.glob("pip-*.whl"), None):
        run(interpreter, "-m", "venv", "--without-pip", prefix)  # works without Debian's python3-venv
        with zipfile.ZipFile(pip_wheel) as archive:
            archive.extractall(scratch / "installer")
        pip = [python, scratch / "installer/pip", *PIP_INSTALL.split(), "--no-index", "--find-links", scratch]
    else:
        run(interpreter, "-m", "venv", prefix)
        pip = [python, "-m", "pip", *PIP_INSTALL.split()]
    run(*pip, "--no-deps", "--no-index", wheel)
    run(*pip, "--no-deps", *FROM_LOCK.split(), prefix / LOCK)
    added = [*extras, "-r", REQUIREMENTS] if read(REQUIREMENTS).strip() else extras
    if added:
        packages = list_packages(prefix)
        pins = scratch / "constraints.txt"
        pins.write_text("".join(f"{name}=={packages[name].version}\n" for name in packages.keys() - INSTALLERS))
        run(*pip, "-c", pins, *added)


def prune(retained: list[str]) -> None:
    """Remove the other releases, unless a process names them. A job's launcher does, until its last job has exited."""
    commands = "".join(read(path / "cmdline") for path in Path("/proc").iterdir() if path.name.isdecimal())
    for release in list_releases():
        if release not in retained and f"{release}/" not in commands:
            Path(release, MARKER).unlink()
            shutil.rmtree(release)


def list_releases() -> tuple[str, ...]:
    return tuple(sorted(str(marker.parent) for marker in Path(RELEASES).glob(f"*/{MARKER}")))


def list_packages(prefix: Path) -> dict[str, Distribution]:
    directories = [str(path) for path in prefix.glob("lib*/python*/site-packages")]
    return {normalize_name(package.name): package for package in distributions(path=directories) if package.name}


def list_added_packages(prefix: Path) -> set[str]:
    """Return the packages that someone has added to an installation, without their dependencies."""
    packages = list_packages(prefix)
    required = (line for package in packages.values() for line in package.requires or () if "extra ==" not in line)
    staged = json.loads(read(prefix / MARKER) or "{}").get("packages", ())
    expected = requirement_names("\n".join((*required, *staged, read(prefix / LOCK))))
    return packages.keys() - expected - INSTALLERS - {DISTRIBUTION}


def requirement_names(requirements: str) -> set[str]:
    return set(map(normalize_name, re.findall(r"^ *(\w[\w.-]*)", requirements, re.MULTILINE)))


def normalize_name(package: str) -> str:
    return re.sub(r"[-_.]+", "-", package).lower()
