"""Installed clients for `rmctl setup`, whose releases are cheap to stage.

Such a release has the real units, but borrows its modules from the checkout, and its only locked dependency borrows
the tests' libraries. Both are already compiled.
"""

from __future__ import annotations

import compileall
import hashlib
import shutil
from pathlib import Path

from rmctl.resources.version import VERSION
from tests.support.lab import ROOT, UNITS
from tests.support.ssh_hosts import Site
from tests.support.wheel_files import wheel

WHEELS = "/srv/shared/wheels"
SITE_PACKAGES = "lib/python3/site-packages"
LIBRARIES = wheel("libraries", "1", {"libraries.pth": "/srv/libraries\n"})
LOCK = f"libraries==1 --hash=sha256:{hashlib.sha256(LIBRARIES).hexdigest()}\n"


def offer_wheels(site: Site) -> None:
    for package in (ROOT / "rmctl", *(path for path in (ROOT / "rmctl").iterdir() if path.is_symlink())):
        compileall.compile_dir(package, quiet=2)
    (site.shared / "wheels").mkdir()
    (site.shared / "wheels/libraries-1-py3-none-any.whl").write_bytes(LIBRARIES)
    shutil.copy(next(Path("/usr/share/python-wheels").glob("pip-*.whl")), site.shared / "wheels")


def install_client(site: Site, patch: str = "") -> None:
    """Make a release the laptop's `rmctl`. `patch` is code that runs in each of its processes."""
    info = f"rmctl_fleet-{VERSION}.dist-info"
    units = (path for path in UNITS.rglob("*") if path.is_file())
    borrow = "__path__.append('/srv/checkout/rmctl')"
    files = {
        "rmctl/__init__.py": (ROOT / "rmctl/__init__.py")
        .read_text()
        .replace("\nfrom rmctl", f"\n{borrow}\nfrom rmctl", 1)
        + patch,
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: rmctl-fleet\nVersion: {VERSION}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": "[console_scripts]\nrmctl = rmctl.cli.main:main\n",
        "../../../share/rmctl/requirements.lock": LOCK,
        **{f"../../../share/rmctl/systemd/{path.relative_to(UNITS)}": path.read_text() for path in units},
    }
    files[f"{info}/RECORD"] = "".join(f"{name},,\n" for name in files)
    for name, text in files.items():
        path = site.shared / "client" / SITE_PACKAGES / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    script = f'PYTHONPATH=/srv/shared/client/{SITE_PACKAGES}:/srv/libraries exec python3 -SP -m rmctl "$@"'
    site["laptop"].write("root", "/usr/local/bin/rmctl", f"#!/bin/sh\n{script}\n")
