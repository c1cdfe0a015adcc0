"""Identifies the git commit that this code was built from.

The build hook runs this file before rmctl is installed, so it imports only the standard library.
"""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from pathlib import Path

COMMIT_FILE = "cli/COMMIT"
"""Written into wheels and source distributions, relative to the package."""
GIT_TIMEOUT_SECONDS = 5.0


def find_commit(package: Path | None = None) -> str:
    """Return the abbreviated commit, with `-dirty` if tracked files were modified, or an empty string if unknown.

    `package` is the directory that contains `cli`: the root of a checkout, or an installed `rmctl`.
    """
    package = package or Path(__file__).resolve().parents[1]
    with suppress(OSError):
        return (package / COMMIT_FILE).read_text().strip()
    # Without this check, git would search parent directories and could find a project that merely depends on rmctl.
    return _describe_checkout(package) if (package / ".git").exists() else ""


def _describe_checkout(root: Path) -> str:
    try:
        return subprocess.run(
            ["git", "-C", root, "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"],
            env={name: value for name, value in os.environ.items() if not name.startswith("GIT_")},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=True,
            timeout=GIT_TIMEOUT_SECONDS,
        ).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return ""
