"""What a script's commands printed to standard output and how they exited, and the text files that store this."""

from __future__ import annotations

import json
import re
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from tests.compatibility.releases import COMMITS, PREVIOUS
from tests.compatibility.transcripts.script import HERE, Script

TIME = re.compile(r"\b20\d\d-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z")
"""The scripts' own dates are after 2099, so they are compared."""
VOLATILE_FIELDS = (
    *(".uid", ".id", ".instanceId", ".runId", ".pid", ".copies.name"),  # random
    *(".resourceVersion", ".status.decision", ".ranSeconds"),  # depend on timing
    *(".revision", ".certificate.digest", ".certificate.source"),  # digests of random keys, or with a random salt
    ".runFingerprint",  # a digest that can cover the temporary directory
    ".message",  # prose, which is not stable
)
"""The endings of the JSON paths whose values are recorded only by type."""
LINE_WIDTH = 116


class Step(NamedTuple):
    """`command` is the command's first line. If a section repeats a command, ` # 2` and so on is appended."""

    section: str
    command: str


class Result(NamedTuple):
    code: int
    out: str


Transcript = dict[Step, Result]


def read_recording(script: Script) -> Transcript:
    path = _path(script)
    text = path.read_text() if path.exists() else ""
    is_current = text.startswith(_header(script))
    assert is_current, f"{script.name}.sh is new or has changed: run ./dev update transcripts {script.name}"
    transcript = {}
    for section, body in re.findall(r"^## (.+)\n((?:.+\n)*)", text, re.MULTILINE):
        for command, out, code in re.findall(r"\$ (.+)\n((?:\|.*\n)*)(?:exit (\d+)\n)?", body):
            transcript[Step(section, command)] = Result(int(code or 0), re.sub(r"(?m)^\| ?", "", out))
    return transcript


def write_recording(script: Script, transcript: Transcript) -> Path:
    lines = [_header(script)]
    for section, steps in groupby(transcript, lambda step: step.section):
        lines += ["", f"## {section}"]
        for step in steps:
            code, out = transcript[step]
            lines += [f"$ {step.command}", *(f"| {line}" if line else "|" for line in out.splitlines())]
            if code:
                lines.append(f"exit {code}")
    path = _path(script)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n")
    return path


def normalize(out: str, directory: Path) -> str:
    """Replace what differs between two runs of one version. `directory` is the run's temporary directory."""
    out = TIME.sub("<time>", out.replace(str(directory), "<directory>"))
    if (document := find_json(out)) is not None:
        return _format(_mask(document)) + "\n"
    if out and not out.endswith("\n"):
        return f"{out}<no newline>\n"
    return out


def find_json(out: str) -> dict[str, Any] | list[Any] | None:
    try:
        document = json.loads(out)
    except ValueError:
        return None
    return document if isinstance(document, dict | list) else None


def _path(script: Script) -> Path:
    return HERE / "recordings" / f"{script.name}.txt"


def _header(script: Script) -> str:
    release = f"{PREVIOUS} ({COMMITS[PREVIOUS]})"
    return f"# {script.name}.sh ({script.digest}) on {release}. Written by ./dev update transcripts."


def _mask(value: Any, path: str = "") -> Any:
    match value:
        case dict():
            return {key: _mask(value[key], f"{path}.{key}") for key in sorted(value)}
        case list():
            return [_mask(item, path) for item in value]
        case str() if path.endswith(VOLATILE_FIELDS):
            return "<string>"
        case int() | float() if path.endswith(VOLATILE_FIELDS):
            return "<number>"
    return value


def _format(value: Any, indent: str = "", label: str = "") -> str:
    """Like indented JSON, but an object or array that fits stays on one line."""
    line = indent + label + json.dumps(value)
    if len(line) <= LINE_WIDTH or not isinstance(value, dict | list):
        return line
    if isinstance(value, dict):
        fields = ",\n".join(_format(item, f"{indent}  ", f"{json.dumps(key)}: ") for key, item in value.items())
        return f"{indent}{label}{{\n{fields}\n{indent}}}"
    items = ",\n".join(_format(item, f"{indent}  ") for item in value)
    return f"{indent}{label}[\n{items}\n{indent}]"
