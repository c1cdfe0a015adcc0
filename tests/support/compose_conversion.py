"""Converts compose files that a test writes to a directory."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent, indent

from rmctl.cli.compose.conversion import convert
from rmctl.cli.compose.loader import load
from rmctl.cli.compose.result import Conversion
from rmctl.cli.manifests.compose import read_project_file
from rmctl.resources.canonical_json import Document

PLAIN_JOB: Document = {
    "jobName": "web",
    "image": "app",
    "stopGraceSeconds": 10,
    "requirements": {"requiredCapacity": 0.001, "essential": False},
}
"""The job for a service that sets only its image."""


@dataclass(frozen=True)
class Shop:
    """The directory of the compose project `shop`."""

    directory: Path

    def write(self, name: str, content: str | bytes = "content\n") -> Path:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    def convert(self, text: str, **environment: str) -> Conversion:
        self.write("compose.yaml", dedent(text).lstrip("\n"))
        loaded = load(
            [Path("compose.yaml")], environment=environment, read=read_project_file, cwd=self.directory, name="shop"
        )
        assert loaded.project is not None, list(map(str, loaded.findings))
        return convert(loaded.project)

    def service(self, keys: str, rest: str = "", **environment: str) -> Conversion:
        """Convert the service `web`, whose `keys` start at line 4. `rest` is appended to the file."""
        return self.convert(f"services:\n  web:\n    image: app\n{indent(keys, '    ')}\n{rest}", **environment)


def findings(conversion: Conversion) -> list[str]:
    """Return each finding as `warning LINE KEYS: MESSAGE`, or the same with `error`."""
    return [f"{finding.severity} {finding.location.line} {finding.text}" for finding in conversion.findings]


def fields(conversion: Conversion, index: int = 0) -> Document:
    """Return the fields and requirements in which a job differs from PLAIN_JOB."""
    job = dict(conversion.document["spec"]["jobs"][index])
    plain = PLAIN_JOB | PLAIN_JOB["requirements"]
    requirements = job.pop("requirements")
    return {key: value for key, value in (job | requirements).items() if plain.get(key) != value}
