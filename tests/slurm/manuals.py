"""Checks that the table has a row for every option and format field that Debian's Slurm documents."""

from __future__ import annotations

import gzip
import re
import subprocess
import tempfile
from collections.abc import Iterator
from importlib import import_module
from itertools import takewhile

from tests.slurm import debian

COMMANDS = ("sbatch", "srun", "salloc", "squeue", "sinfo", "sacct", "scancel", "scontrol")
NAME = "manuals"
"""Selects this check, as if it were a case."""
NOT_FIELDS = ("size", "suffix", "sufix", "All")
"""The manuals list these parts of a format's syntax like fields."""


def find_omissions() -> Iterator[str]:
    debian.unpack()
    for command in COMMANDS:
        syntax = getattr(import_module(f"rmctl.cli.slurm.table.{command}"), command.upper())
        names = {name for entry in syntax.entries.values() for name in (entry.name, *entry.aliases)}
        headings = _headings(command)
        options = _options([*headings, *_run(command, "--help").splitlines()])
        assert len(options) > 10, f"cannot read the manual of {command}"
        for name, letter in sorted(options):
            if not names & {name, f"{name}s"}:  # --help abbreviates --jobs and --steps
                yield f"{command} --{name}"
            elif letter and letter not in {each.letter for each in syntax.entries.values()}:
                yield f"{command} -{letter}"
        for group, field in _fields(command, headings):
            entries = syntax.fields.get(group.lower(), {}).values()
            fold = str if field.startswith("%") else str.lower
            if fold(field) not in {fold(name) for entry in entries for name in (entry.name, *entry.aliases)}:
                yield f"{command} {group}={field}"


def _headings(command: str) -> list[str]:
    """Return the first line of each item in the OPTIONS section, without its markup."""
    page = gzip.decompress((debian.CACHE / f"usr/share/man/man1/{command}.1.gz").read_bytes()).decode()
    section = page.partition('.SH "OPTIONS"')[2].partition("\n.SH ")[0]
    return [re.sub(r"\\f[BIPR]|\\", "", line).strip() for line in re.findall(r"^\.TP.*\n(.*)", section, re.MULTILINE)]


def _options(lines: list[str]) -> set[tuple[str, str]]:
    matches = (re.match(r" {0,8}(?:-(\w) ?, *)?--(\w[-\w]*)", line) for line in lines)
    return {(match[2], match[1] or "") for match in matches if match}


def _fields(command: str, headings: list[str]) -> Iterator[tuple[str, str]]:
    if command == "sacct":
        yield from (("--format", field) for field in _run(command, "--helpformat").split())
    if command not in ("squeue", "sinfo"):
        return
    yield from (("--format", heading) for heading in headings if re.fullmatch("%[a-zA-Z]", heading))
    start = next(index for index, heading in enumerate(headings) if "--Format" in heading)
    words = takewhile(lambda heading: not heading.startswith("-"), headings[start + 1 :])
    yield from (("--Format", word) for word in words if re.fullmatch(r"[-\w]+", word) and word not in NOT_FIELDS)


def _run(command: str, option: str) -> str:
    """Slurm's commands load their settings even to print their help."""
    (libraries,) = debian.CACHE.glob("usr/lib/*/slurm-wlm")
    with tempfile.NamedTemporaryFile("w") as settings:
        print(
            f"{debian.ACCOUNTING}ClusterName=rmctl\nSlurmctldHost=localhost\nPluginDir={libraries}",
            file=settings,
            flush=True,
        )
        environment = {"LD_LIBRARY_PATH": str(libraries), "SLURM_CONF": settings.name}
        command_line = ("unshare", "--net", debian.CACHE / "usr/bin" / command, option)
        return subprocess.check_output(command_line, env=environment, stderr=subprocess.DEVNULL, text=True)
