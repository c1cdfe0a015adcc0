"""Installed clients for `rmctl setup`, whose releases are cheap to stage.

Such a release has the real units, but borrows its modules from the checkout, and its only locked dependency borrows
the tests' libraries. pip is borrowed too, so that nothing is compiled per host.
"""

from __future__ import annotations

import compileall
import hashlib
import shutil
import sysconfig
from importlib.metadata import Distribution
from pathlib import Path

from rmctl.resources.version import VERSION
from tests.support.lab import ROOT
from tests.support.ssh_hosts import Site
from tests.support.wheel_files import wheel

WHEELS = "/srv/shared/wheels"
SITE_PACKAGES = "lib/python3/site-packages"
LIBRARIES = wheel("libraries", "1", {"libraries.pth": "/srv/libraries\n"})
LOCK = f"libraries==1 --hash=sha256:{hashlib.sha256(LIBRARIES).hexdigest()}\n"
EXTRAS = "Provides-Extra: aws\nRequires-Dist: cloud-sdk>=1; extra == 'aws'\n"
RUN_PIP = "import runpy, sys; sys.path[0] = '/srv/shared/pip'; runpy.run_module('pip', run_name='__main__')"


def offer_wheels(site: Site) -> None:
    for package in (ROOT / "rmctl", *(path for path in (ROOT / "rmctl").iterdir() if path.is_symlink())):
        compileall.compile_dir(package, quiet=2)
    (site.shared / "wheels").mkdir()
    (site.shared / "wheels/libraries-1-py3-none-any.whl").write_bytes(LIBRARIES)
    (site.shared / "wheels/cloud_sdk-1-py3-none-any.whl").write_bytes(wheel("cloud_sdk", "1", {"cloud_sdk.py": ""}))
    shutil.unpack_archive(find_pip_wheel(), site.shared / "pip", "zip")
    compileall.compile_dir(site.shared / "pip", quiet=2)
    (site.shared / "wheels/pip-1-py3-none-any.whl").write_bytes(wheel("pip", "1", {"pip/__main__.py": RUN_PIP}))


def find_pip_wheel() -> Path:
    """Debian's pip is too old for a newer Python, which brings its own."""
    directories = (Path(sysconfig.get_path("stdlib"), "ensurepip/_bundled"), Path("/usr/share/python-wheels"))
    return next(path for directory in directories for path in directory.glob("pip-*.whl"))


def install_client(site: Site, patch: str = "") -> None:
    """Make a release the laptop's `rmctl`. `patch` is code that runs in each of its processes."""
    write_installation(site.shared / "client", patch=patch)
    script = f'PYTHONPATH=/srv/shared/client/{SITE_PACKAGES}:/srv/libraries exec python3 -SP -m rmctl "$@"'
    site["laptop"].write("root", "/usr/local/bin/rmctl", f"#!/bin/sh\n{script}\n")


def write_installation(
    prefix: Path, source: Path = ROOT, mounted_at: str = "/srv/checkout", version: str = VERSION, patch: str = ""
) -> Distribution:
    info, units = f"rmctl_fleet-{version}.dist-info", source / "cli/units"
    package = (source / "rmctl/__init__.py").read_text()
    borrowing = package.replace("\nfrom rmctl", f"\n__path__.append('{mounted_at}/rmctl')\nfrom rmctl", 1)
    files = {
        "rmctl/__init__.py": borrowing + patch,
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: rmctl-fleet\nVersion: {version}\n{EXTRAS}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": "[console_scripts]\nrmctl = rmctl.cli.main:main\n",
        "../../../share/rmctl/requirements.lock": LOCK,
    }
    for unit in filter(Path.is_file, units.rglob("*")):
        files[f"../../../share/rmctl/systemd/{unit.relative_to(units)}"] = unit.read_text()
    files[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in files)
    for name, text in files.items():
        path = prefix / SITE_PACKAGES / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return Distribution.at(prefix / SITE_PACKAGES / info)
