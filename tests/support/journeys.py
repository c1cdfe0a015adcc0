"""Runs a guide's own commands on a laptop, against the fleet that its `rmctl setup` installs from real wheels.

A journey runs the blocks that `docs/tools/page_commands.py` runs, and also those that need such a fleet:

    <!-- journey -->            run the block on the laptop; every command must exit with 0
    <!-- journey: exit 3 -->    the block must exit with 3
    <!-- journey: as ana -->    run the block as this user, on the machine `a`

With RMCTL_QUICK=1, releases borrow their modules from the checkout, which saves a minute of CPU time per machine.
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from docs.tools.page_commands import blocks
from tests.support.cli_runs import CliResult
from tests.support.lab import ROOT
from tests.support.setup_clients import WHEELS, find_pip_wheel, install_client, offer_wheels
from tests.support.ssh_hosts import Site, a_site

MARKS = [
    pytest.mark.needs("root", "ssh", "sshd", "sudo", "pip-wheel", "systemd-analyze", "dbus-daemon", "ip"),
    pytest.mark.night,
    pytest.mark.timeout(3600),
]
BLOCK_TIMEOUT_SECONDS = 1800
# The machines have no package index, and nobody is there to confirm a plan.
PROLOGUE = f"""set -eu -o pipefail
rmctl() {{ if [ "$1" = setup ]; then set -- "$@" --yes --wheels {WHEELS}; fi; command rmctl "$@"; }}
"""
INSTALL_CLIENT = f"""set -e
pip=$(echo {WHEELS}/pip-*.whl)
python3 -m venv --without-pip /opt/$name
/opt/$name/bin/python $pip/pip install -q --no-compile --no-index -f {WHEELS} /srv/shared/$name/rmctl_fleet-*
chown -R ops /opt/$name
"""


@dataclass(frozen=True)
class Journey:
    """Use `site` only to prepare the world, to break it, and to observe it."""

    site: Site

    def follow(self, page: str, heading: str, values: Mapping[str, str] | None = None) -> str:
        """Run a guide's blocks from this heading to the next, and return their output.

        `values` replaces the guide's examples, such as a host name, as a reader would.
        """
        section = read_section(page, heading).replace("<!-- journey", "<!-- run")
        for example, value in (values or {}).items():
            assert example in section, f'"{heading}" in {page} no longer has {example}'
            section = section.replace(example, value)
        visible = [block for block in blocks(section) if block.use != "setup"]
        assert visible, f'"{heading}" in {page} has no commands'
        output = ""
        for _, use, argument, text in visible:
            if use != "run":
                self.site["laptop"].ok("ops", f"cat {'>' if use == 'file' else '>>'}{argument}", text)
                continue
            if argument.startswith("as "):
                result = self.run(text, user=argument.removeprefix("as "), machine="a")
            else:
                result = self.run(text, code=int(argument.removeprefix("exit ") or 0))
            output += result.out + result.err
        return output

    def run(self, script: str, stdin: str = "", code: int = 0, user: str = "ops", machine: str = "laptop") -> CliResult:
        print(f"$ {script.rstrip()}", flush=True)
        result = self.site[machine].run(user, PROLOGUE + script, stdin, BLOCK_TIMEOUT_SECONDS)
        print(result.out + result.err, flush=True)
        assert result.code == code
        return result


@contextmanager
def a_journey(*machines: str) -> Iterator[Journey]:
    """Boot empty machines, and a laptop on which rmctl is installed."""
    with a_site(*machines) as site:
        if os.environ.get("RMCTL_QUICK"):
            offer_wheels(site)
            install_client(site)
        else:
            shutil.copytree(ensure_locked_wheels(), site.shared / "wheels")
            site["laptop"].ok("root", f"ln -s {_install_from(site, ROOT, 'client')}/rmctl /usr/local/bin/rmctl")
        yield Journey(site)


def install_released_client(site: Site, commit: str) -> str:
    """Install a second client on the laptop, and return the directory of its programs."""
    with tempfile.TemporaryDirectory() as source:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
        shutil.copytree(ensure_locked_wheels(Path(source)), site.shared / "wheels", dirs_exist_ok=True)
        return _install_from(site, Path(source), "released")


def offer_libraries(site: Site, *names: str) -> None:
    """Add wheels that are not in the lock, such as those of an extra, in the versions that the tests use."""
    with tempfile.TemporaryDirectory() as source:
        pins = "".join(f"{name}=={importlib.metadata.version(name)}\n" for name in names)
        Path(source, "requirements.lock").write_text(pins)
        shutil.copytree(ensure_locked_wheels(Path(source)), site.shared / "wheels", dirs_exist_ok=True)


def _install_from(site: Site, source: Path, name: str) -> str:
    build = (sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", site.shared / name)
    subprocess.run(build, cwd=source, check=True)
    site["laptop"].ok("root", f"name={name}; {INSTALL_CLIENT}", timeout=BLOCK_TIMEOUT_SECONDS)
    return f"/opt/{name}/bin"


def read_section(page: str, heading: str) -> str:
    text = (ROOT / "docs" / page).read_text()
    match = re.search(rf"^#+ {re.escape(heading)}\n(.*?)(?=^##+ |\Z)", text, re.MULTILINE | re.DOTALL)
    assert match, f'{page} has no heading "{heading}"'
    return match[1]


def ensure_locked_wheels(source: Path = ROOT) -> Path:
    """Download the dependencies for the machines' Python, once per lock file."""
    lock = source / "requirements.lock"
    cached = ROOT / ".wheels" / f"{hashlib.sha256(lock.read_bytes()).hexdigest()[:12]}-{sys.implementation.cache_tag}"
    if not cached.exists():
        pip = find_pip_wheel()
        cached.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cached.parent) as scratch:
            wheels = Path(scratch, "wheels")
            download = ("download", "-q", "--no-deps", "--only-binary", ":all:", "-d", wheels, "-r", lock)
            subprocess.run([sys.executable, pip / "pip", *download], check=True)
            shutil.copy(pip, wheels)
            try:
                wheels.rename(cached)
            except OSError:
                if not cached.exists():  # otherwise, another journey was quicker
                    raise
    return cached
