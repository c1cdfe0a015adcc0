"""Rebuilds rmctl's own wheel, which `setup` sends to hosts, and the server to cloud instances."""

from __future__ import annotations

import base64
import hashlib
import io
import re
import subprocess
import sys
import zipfile
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.metadata import Distribution, distribution
from pathlib import Path
from tempfile import TemporaryDirectory

from rmctl.cli.errors import BadEnvironment
from rmctl.resources.installation import DISTRIBUTION, LOCK

BUILD_TIMEOUT_SECONDS = 120
WRITTEN_BY_INSTALLER = re.compile(r"^\.\./|\.pyc$|\.dist-info/(?!METADATA$|WHEEL$|entry_points\.txt$)")
EXTRA = re.compile(r"""^(.+?) *; extra == ['"](\w+)""", re.MULTILINE)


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
        checkout = Path(__file__).resolve().parents[1]
        subprocess.run(command, cwd=checkout, capture_output=True, check=True, timeout=BUILD_TIMEOUT_SECONDS)
        return next(Path(scratch).iterdir()).read_bytes()
