"""Rebuilds rmctl's own wheel, and selects the dependencies' wheels for a host."""

from __future__ import annotations

import base64
import hashlib
import io
import re
import subprocess
import sys
import zipfile
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.metadata import Distribution, distribution
from pathlib import Path
from tempfile import TemporaryDirectory

from rmctl.cli.errors import BadEnvironment
from rmctl.cli.setup.host.facts import Python
from rmctl.cli.setup.host.releases import DISTRIBUTION, normalize_name
from rmctl.resources.installation import LOCK

BUILD_TIMEOUT_SECONDS = 120
WRITTEN_BY_INSTALLER = re.compile(r"^\.\./|\.pyc$|\.dist-info/(?!METADATA$|WHEEL$|entry_points\.txt$)")
PIN = re.compile(r"^([\w.-]+)(?:\[.*\])?==(\S+)(.*)", re.MULTILINE)
EXTRA = re.compile(r"""^(.+?) *; extra == ['"](\w+)""", re.MULTILINE)
WHEEL_NAME = re.compile(r"[^-]+-[^-]+(?:-\d[^-]*)?-([^-]+)-([^-]+)-([^-]+)\.whl")


@dataclass(frozen=True)
class OwnWheel:
    version: str
    digest: str
    """Identifies the contents, since many commits share a version."""
    lock: str = field(repr=False)
    content: bytes = field(repr=False)
    extras: tuple[tuple[str, str], ...] = ()
    """Each optional requirement, with the name of its extra."""

    @property
    def file_name(self) -> str:
        return f"rmctl_fleet-{self.version}-py3-none-any.whl"


def rebuild_wheel(installed: Distribution) -> OwnWheel:
    """Pack the installed files, because neither pipx nor uv retains the wheel."""
    base = f"rmctl_fleet-{installed.version}"
    paths = {re.sub(r"^(\.\./)+share/", f"{base}.data/data/share/", str(path)): path for path in installed.files or ()}
    if "rmctl/__init__.py" not in paths:
        raise BadEnvironment(
            "this rmctl runs from a checkout, so it has no release to install",
            hint="install the checkout with pipx or uv (see docs/install.md), and run that rmctl",
        )
    buffer, record = io.BytesIO(), ""
    with zipfile.ZipFile(buffer, "w") as archive:
        for name in sorted(name for name in paths if not WRITTEN_BY_INSTALLER.search(name)):
            content = paths[name].read_binary()
            entry = zipfile.ZipInfo(name)
            entry.external_attr = Path(paths[name].locate()).stat().st_mode << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
            checksum = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
            record += f"{name},sha256={checksum},{len(content)}\n"
        archive.writestr(f"{base}.dist-info/RECORD", f"{record}{base}.dist-info/RECORD,,\n")
    lock = paths[f"{base}.data/data/{LOCK}"].read_text()
    extras = tuple(EXTRA.findall("\n".join(installed.requires or ())))
    return OwnWheel(installed.version, hashlib.sha256(record.encode()).hexdigest(), lock, buffer.getvalue(), extras)


def build_own_wheel() -> bytes:
    """Return this process's release as a wheel, whether it is installed or runs from a checkout."""
    with suppress(BadEnvironment):
        return rebuild_wheel(distribution(DISTRIBUTION)).content
    with TemporaryDirectory() as scratch:
        command = (sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", scratch)
        checkout = Path(__file__).resolve().parents[2]
        subprocess.run(command, cwd=checkout, capture_output=True, check=True, timeout=BUILD_TIMEOUT_SECONDS)
        return next(Path(scratch).iterdir()).read_bytes()


def list_missing_wheels(lock: str, file_names: Iterable[str], python: Python) -> list[str]:
    """Return the requirements without a usable wheel. pip would report only `versions: none`, for the first one."""
    usable = (name.split("-") for name in file_names if is_compatible(name, python))
    available = {f"{normalize_name(name)}=={version}" for name, version, *_ in usable}
    pins = (
        f"{normalize_name(name)}=={version}" for name, version, rest in PIN.findall(lock) if "== 'win32'" not in rest
    )
    missing = [pin for pin in pins if pin not in available]
    return missing if any(pin.startswith("pip==") for pin in available) else ["pip", *missing]


def is_compatible(file_name: str, python: Python) -> bool:
    match = WHEEL_NAME.fullmatch(file_name)
    if match is None:
        return False
    interpreters, abis, platforms = (set(tags.split(".")) for tags in match.groups())
    own = f"cp3{python.minor}"
    minors = range(python.minor + 1) if "abi3" in abis else (python.minor,)
    systems = ("linux", "manylinux1", "manylinux2010", "manylinux2014")
    glibcs = (f"manylinux_2_{minor}" for minor in range(python.glibc_minor + 1))
    return bool(
        interpreters & {"py3", *(f"cp3{minor}" for minor in minors)}
        and abis & {"none", "abi3", own}
        and platforms & {"any", *(f"{system}_{python.architecture}" for system in (*systems, *glibcs))}
    )
