"""Every defect listed in mutants.toml must be caught by the tests it names: `python -m tests.mutants [NAME]...`."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LIST = Path(__file__).with_name("mutants.toml")
IGNORED_FILES = shutil.ignore_patterns(
    ".git", ".venv*", ".demo", ".docs", ".night", ".engines", ".proxies", ".pythons", "*_cache"
)
"""Bytecode is copied with its source's timestamps, so a run compiles only the files that were mutated."""
PASSED, FAILED = 0, 1
TIMEOUT_SECONDS = 1200
"""On a busy host, a full-size test can exceed the default timeout."""


@dataclass(frozen=True)
class Mutant:
    """A source edit that replaces `before` with `after`, and the tests that must catch it."""

    name: str
    file: str
    before: str
    after: str
    suite: tuple[str, ...]


def listed() -> list[Mutant]:
    entries = tomllib.loads(LIST.read_text(encoding="utf-8"))["mutant"]
    return [Mutant(e["name"], e["file"], e["from"], e["to"], tuple(e["suite"])) for e in entries]


def edited(source: str, mutant: Mutant) -> str:
    """Returns the mutated source. Raises ValueError unless `before` occurs exactly once."""
    if source.count(mutant.before) != 1:
        raise ValueError(f"{mutant.name}: {mutant.file} has {source.count(mutant.before)} matches, expected 1")
    return source.replace(mutant.before, mutant.after)


def run_tests(tree: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs pytest against the copied tree."""
    command = [sys.executable, "-B", "-m", "pytest", "-q", "-x", *arguments]
    environment = {**os.environ, "RMCTL_WHOLE": "1", "PYTEST_TIMEOUT": str(TIMEOUT_SECONDS)}
    return subprocess.run(command, cwd=tree, env=environment, capture_output=True, text=True, check=False)


def verdict(tree: Path, mutant: Mutant) -> str:
    """A mutant is caught if a test fails with it, and the same test passes without it."""
    path = tree / mutant.file
    source = path.read_text(encoding="utf-8")
    try:
        path.write_text(edited(source, mutant), encoding="utf-8")
        code = run_tests(tree, "--cache-clear", *mutant.suite).returncode
    finally:
        path.write_text(source, encoding="utf-8")
    if code == FAILED and (control := run_tests(tree, "--last-failed", *mutant.suite)).returncode != PASSED:
        print(control.stdout, file=sys.stderr)
        return "fails without the mutation"
    return {PASSED: "survived", FAILED: "caught"}.get(code, f"pytest exited with {code}")


def main(names: list[str]) -> int:
    mutants = [mutant for mutant in listed() if not names or mutant.name in names]
    with tempfile.TemporaryDirectory(prefix="rmctl-mutants-") as directory:
        tree = Path(directory) / "tree"
        shutil.copytree(ROOT, tree, symlinks=True, ignore=IGNORED_FILES)
        caught = 0
        for mutant in mutants:
            outcome = verdict(tree, mutant)
            caught += outcome == "caught"
            print(f"{outcome:10} {mutant.name}  {mutant.file}", flush=True)
    print(f"{caught} of {len(mutants)} caught")
    return int(caught < len(mutants))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
