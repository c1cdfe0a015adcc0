"""Small compose projects, with the recorded output of `docker-compose config` for each.

In tests/data/compose/cases.txt, `=== NAME` starts a project's compose.yaml, and `--- PATH` another of its files. The
file override.yaml is passed with a second `-f`. `shell` lists variables, and `flags` has further arguments.
"""

from __future__ import annotations

import json
import re
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rmctl.cli.compose.loader import load
from rmctl.cli.compose.project import Loaded
from tests.compose.oracle import Rejected, from_compose, run_config

DATA = Path(__file__).parents[1] / "data" / "compose"
ANSWERS = DATA / "answers.json"
DIRECTORY = Path("/srv/apps/shop")
HOME = "/home/user"


@dataclass(frozen=True)
class Case:
    files: dict[str, bytes]

    @classmethod
    def parse(cls, text: str) -> Case:
        first, *rest = re.split(r"^--- (\S+)\n", text, flags=re.MULTILINE)
        files = {"compose.yaml": first, **dict(zip(rest[::2], rest[1::2], strict=True))}
        return cls({name: content.encode() for name, content in files.items()})

    @property
    def compose_files(self) -> list[str]:
        return [name for name in ("compose.yaml", "override.yaml") if name in self.files]

    @property
    def environment(self) -> dict[str, str]:
        return {"HOME": HOME, **dict(line.split("=", 1) for line in self.files.get("shell", b"").decode().splitlines())}

    @property
    def flags(self) -> list[str]:
        return self.files.get("flags", b"").decode().split()

    def load(self) -> Loaded:
        def read(path: Path) -> bytes:
            if not path.is_relative_to(DIRECTORY) or (name := str(path.relative_to(DIRECTORY))) not in self.files:
                raise FileNotFoundError(path)
            return self.files[name]

        def values(flag: str) -> list[str]:
            return [value for name, value in zip(self.flags[::2], self.flags[1::2], strict=True) if name == flag]

        return load(
            [Path(name) for name in self.compose_files],
            environment=self.environment,
            read=read,
            cwd=DIRECTORY,
            name=next(iter(values("--project-name")), None),
            env_files=[Path(name) for name in values("--env-file")],
            profiles=values("--profile"),
        )

    def ask(self, program: str) -> Any:
        """Return compose's document as if the project were in DIRECTORY, or None if compose rejects the project."""
        with tempfile.TemporaryDirectory() as root:
            directory = Path(f"{root}{DIRECTORY}")
            for name, content in self.files.items():
                (directory / name).parent.mkdir(parents=True, exist_ok=True)
                (directory / name).write_bytes(content)
            arguments = [word for name in self.compose_files for word in ("-f", name)] + self.flags
            try:
                document = run_config(program, directory, arguments, self.environment)
            except Rejected:
                return None
        return from_compose(json.loads(json.dumps(document).replace(root, "")))


def read_cases() -> dict[str, Case]:
    _, *pieces = re.split(r"^=== (.+)\n", (DATA / "cases.txt").read_text(encoding="utf-8"), flags=re.MULTILINE)
    return {name: Case.parse(text) for name, text in zip(pieces[::2], pieces[1::2], strict=True)}


def record_answers(program: str) -> None:
    lines = [
        f"{json.dumps(name)}: {json.dumps(case.ask(program), sort_keys=True)}" for name, case in read_cases().items()
    ]
    ANSWERS.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
