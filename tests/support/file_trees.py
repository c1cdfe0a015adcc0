"""Builds and compares the directory trees that tests copy."""

from __future__ import annotations

import os
import random
import stat
from pathlib import Path


def a_tree(root: Path) -> Path:
    """Create a tree with each kind of entry, unusual names, and a file that spans several frames."""
    (root / "empty").mkdir(parents=True)
    (root / "read-only").mkdir()
    (root / "read-only" / ("long é " * 20 + ".")).write_bytes(random.Random(0).randbytes(600_000))
    (root / "read-only").chmod(0o555)
    (root / "run.sh").write_text("echo hello\n")
    (root / "run.sh").chmod(0o750)
    (root / "no bytes").touch(0o600)
    (root / "link").symlink_to("run.sh")
    (root / "outward").symlink_to("../../missing")
    for number, path in enumerate([root, *sorted(root.rglob("*"))]):
        os.utime(path, (10**9 + number,) * 2, follow_symlinks=False)
    return root


def snapshot(root: Path, *, times: bool = True) -> dict[str, tuple[str, int, bytes | Path | None]]:
    """Return each entry's mode, modification time, and content or link target."""
    entries = {}
    for path in (root, *root.rglob("*")):
        status = path.lstat()
        content = path.readlink() if path.is_symlink() else path.read_bytes() if path.is_file() else None
        entries[str(path.relative_to(root))] = (stat.filemode(status.st_mode), int(status.st_mtime) * times, content)
    return entries
