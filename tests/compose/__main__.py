"""Checks every compose project below a directory against `docker-compose config`, and converts it.

    ./dev suite compose DIRECTORY
    ./dev suite compose --record

A project is the files in a `.env`'s COMPOSE_FILE, or a file with a standard name and its override, or else each YAML
file with `services`. Exits with 1 if the loader and compose disagree; a refusal to convert is only printed.
`--record` updates the output of compose that the unit tests expect. Both need `docker-compose` on PATH, but no engine.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from rmctl.cli.compose.conversion import convert
from rmctl.cli.compose.loader import load
from rmctl.cli.manifests.compose import read_project_file
from tests.compose.cases import record_answers
from tests.compose.oracle import Rejected, differences, from_compose, from_loader, run_config

STANDARD_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
COMPOSE_FILE = re.compile(r"^(?:export )?COMPOSE_FILE=[\"']?([^\"'\r\n]+)", re.MULTILINE)
SERVICES = re.compile(rb"^(?:\xef\xbb\xbf)?services:", re.MULTILINE)
DIFFERS = "differs from compose"


def main(arguments: list[str]) -> int:
    if len(arguments) != 1:
        sys.exit("usage: ./dev suite compose DIRECTORY|--record")
    program = shutil.which("docker-compose")
    if program is None:
        sys.exit("docker-compose not found: install version 5 or newer, and add it to PATH")
    if arguments == ["--record"]:
        record_answers(program)
        return 0
    root = Path(os.environ.get("CALLER_DIRECTORY", ""), arguments[0]).resolve()
    outcomes: Counter[str] = Counter()
    for files in find_projects(root):
        outcome, details = check(program, files)
        outcomes[outcome] += 1
        print(f"{' + '.join(str(file.relative_to(root)) for file in files)}: {outcome}", *details, sep="\n    ")
    if not outcomes:
        sys.exit(f"no compose files found below {root}")
    print(f"{outcomes.total()} projects:", ", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common()))
    return int(DIFFERS in outcomes)


def find_projects(root: Path) -> Iterator[list[Path]]:
    candidates = sorted(path for path in root.rglob("*") if path.suffix in (".yaml", ".yml") and path.is_file())
    for directory in sorted({path.parent for path in candidates}):
        env_file = directory / ".env"
        listed = COMPOSE_FILE.search(env_file.read_text(errors="replace")) if env_file.is_file() else None
        standard = next((directory / name for name in STANDARD_NAMES if (directory / name).is_file()), None)
        if listed:
            yield [directory / name for name in listed[1].split(":")]
        elif standard:
            overrides = [standard.with_suffix(f".override{suffix}") for suffix in (".yml", ".yaml")]
            yield [standard, *[path for path in overrides if path.is_file()][:1]]
        else:
            yield from (
                [path] for path in candidates if path.parent == directory and SERVICES.search(path.read_bytes())
            )


def check(program: str, files: list[Path]) -> tuple[str, list[str]]:
    """Return the outcome, and its causes."""
    directory, home = files[0].parent, str(Path.home())
    environment = {"HOME": home, "PWD": str(directory)}
    loaded = load(files, environment=environment, read=read_project_file, cwd=directory)
    errors = [str(finding) for finding in loaded.findings if finding.is_error]
    try:
        expected = run_config(program, directory, [f"--file={file}" for file in files], environment)
    except Rejected as rejection:
        if loaded.project is None:
            return "invalid for both", errors
        # An unknown key or a missing image is an error of the conversion.
        errors = [str(finding) for finding in convert(loaded.project).findings if finding.is_error]
        return ("invalid for both", errors) if errors else (DIFFERS, [f"only compose rejects it: {rejection}"])
    if loaded.project is None:
        return DIFFERS, errors
    if paths := list(differences(from_loader(loaded.project, home), from_compose(expected))):
        return DIFFERS, paths
    errors = [str(finding) for finding in convert(loaded.project).findings if finding.is_error]
    return "equal and refused" if errors else "equal and converted", errors


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
