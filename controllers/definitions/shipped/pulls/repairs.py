"""Gives a repair job its files, and vets the patch that it returns. The job is not trusted."""

from __future__ import annotations

import asyncio
import re
import shutil
import tempfile
from base64 import b64decode
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rmctl import Context, Run
from rmctl.controllers.definitions.shipped.pulls.connection import Connection
from rmctl.controllers.definitions.shipped.pulls.facts import Facts
from rmctl.controllers.definitions.shipped.pulls.models import Intent
from rmctl.controllers.definitions.shipped.pulls.policy import RepairRule, RepositorySpec
from rmctl.controllers.providers.git_remote import Built
from rmctl.resources.quoting import quoted

TIME_LIMIT_SECONDS = 1800
MAX_CHANGE_BYTES = 1024 * 1024
PROTECTED_NAMES = frozenset({".github", ".gitea", ".forgejo", ".gitmodules", "codeowners"})
FILE_MODES = frozenset({"000000", "100644", "100755"})
WILDCARDS = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*"}
# The job checks the files out itself, so that they belong to its user, and are never unpacked on the server.
SCRIPT = """\
set -eu
head=$(cat head)
export RMCTL_FAILED_CHECKS="$PWD/failed-checks"
rm -rf tree
git init --quiet --initial-branch=repair tree
cd tree
cp ../head .git/shallow
cat ../commit-*.pack | git index-pack --stdin >/dev/null
git reset --quiet --hard "$head"
"$@"
git add --all
git diff-index --cached --binary "$head" -- >../patch
"""


@dataclass(frozen=True)
class Failed:
    error: str


@dataclass(frozen=True)
class InputLost:
    """No job ran, because the server was restarted or replaced before it could send the files."""


async def write_input(connection: Connection, facts: Facts, name: str) -> str:
    """Return a new directory with the head commit and a file per failed check. Raises GitFailed."""
    files = {"repair.sh": SCRIPT.encode(), "head": f"{facts.pull.head}\n".encode()}
    for number, check in enumerate(facts.checks_that_are("failed"), 1):
        header = f"{check.name}\n{check.url}\n{check.summary}\n"
        files[f"failed-checks/{number}.txt"] = header.encode() + await connection.forge.log(check)
    directory = Path(tempfile.gettempdir(), f"rmctl-repair-{name}")
    _write_directory(directory, files)
    try:
        await asyncio.to_thread(connection.git.export, facts.pull.head, directory)
    except BaseException:
        remove_input(directory)
        raise
    return str(directory)


def _write_directory(directory: Path, files: dict[str, bytes]) -> None:
    remove_input(directory)  # left by a reconcile whose result was not stored
    directory.mkdir(mode=0o700)
    for name, content in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_bytes(content)


def remove_input(directory: Path | str) -> None:
    shutil.rmtree(directory, ignore_errors=True)


async def ensure_job(ctx: Context, policy: RepositorySpec, intent: Intent) -> bytes | Failed | InputLost | None:
    """Run the job once, and return its patch, or None until it has ended."""
    rule = get_rule(policy, intent)
    request = {"entry": _wrapped(rule.entry), "pool": rule.job.get("pool", "default"), "directory": intent.directory}
    run: Run = await ctx.workflows.ensure(key=intent.key, workflow="repair-on-fleet", input=request)
    if run.state not in ("succeeded", "failed"):
        return None
    remove_input(intent.directory)
    match run.result:
        case {"patch": patch}:
            return b64decode(patch)
        case _:
            return InputLost() if run.succeeded else Failed(run.error)


def get_rule(policy: RepositorySpec, intent: Intent) -> RepairRule:
    return next(rule for rule in policy.repairs if rule.digest == intent.step.using)


def _wrapped(entry: dict[str, Any]) -> dict[str, Any]:
    script = ["sh", "repair.sh"]
    entry = {**entry, "timeLimitSeconds": TIME_LIMIT_SECONDS}
    if not entry.get("image"):
        return {**entry, "command": [*script, *entry["command"]]}
    container = entry.get("container") or {}
    return {**entry, "container": {**container, "entrypoint": [*script, *(container.get("entrypoint") or ())]}}


def find_objection(rule: RepairRule, built: Built) -> str | None:
    """Return why a patch must not be pushed."""
    if not built.changes:
        return "changes nothing"
    if built.size_bytes > MAX_CHANGE_BYTES:
        return f"changes {built.size_bytes:,} bytes, and the limit is {MAX_CHANGE_BYTES:,}"
    for path, old_mode, new_mode in built.changes:
        if not FILE_MODES.issuperset((old_mode, new_mode)):
            return f"changes {quoted(path)}, which is a symlink or a submodule"
        if PROTECTED_NAMES.intersection(path.lower().split("/")):
            return f"changes {quoted(path)}, which configures the forge"
        if rule.paths and not any(_matches_path(pattern, path) for pattern in rule.paths):
            return f"changes {quoted(path)}, which is outside paths"
    return None


def _matches_path(pattern: str, path: str) -> bool:
    parts = re.split(r"(\*\*/|\*\*|\*)", pattern)
    return re.fullmatch("".join(WILDCARDS.get(part) or re.escape(part) for part in parts), path) is not None
