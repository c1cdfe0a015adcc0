"""The build hook that records the git commit in wheels and source distributions."""

from __future__ import annotations

import runpy
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CommitHook(BuildHookInterface):
    """Adds the file that `rmctl version` reads. A wheel built from a source distribution reuses the existing file."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root)
        self._scratch = tempfile.TemporaryDirectory()
        if version == "editable" or not (root / ".git").exists():
            return
        lookup = runpy.run_path(str(root / "cli" / "commit.py"))
        if commit := lookup["find_commit"](root):
            file = Path(self._scratch.name, "COMMIT")
            file.write_text(f"{commit}\n")
            build_data["force_include"][str(file)] = f"rmctl/{lookup['COMMIT_FILE']}"

    def finalize(self, _version: str, _build_data: dict[str, Any], _artifact_path: str) -> None:
        self._scratch.cleanup()
