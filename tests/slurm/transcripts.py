"""Reads the cases in `cases*.sh`, and records what they print."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

CASES = Path(__file__).with_name("cases.sh")
CASE_FILES = sorted(CASES.parent.glob("cases*.sh"))
CONCURRENT_CASES = 3
TIMEOUT_SECONDS = 240
FIRST_JOB_ID = 7001
"""Both systems start here, so that an ID is recognizable in any output."""


def read_cases(paths: Iterable[Path]) -> dict[str, str]:
    """Return each case's Bash script, which starts with the functions at the top of `cases.sh` and of its own file."""
    shared, cases = CASES.read_text().partition("\n### ")[0], {}
    for path in paths:
        own, *parts = re.split(r"^### (\S+)\n", path.read_text(), flags=re.MULTILINE)
        functions = shared if path == CASES else f"{shared}\n{own}"
        for name, body in zip(parts[::2], parts[1::2], strict=True):
            assert name not in cases, f"{path.name}: there is already a case named {name}"
            cases[name] = f"{functions}\nmkdir {name} && cd {name} || exit\n{body}"
    return cases


def record(run: Callable[[list[str]], str], cases: Mapping[str, str]) -> dict[str, str]:
    """`run` executes a command as ana in her home directory, and returns its standard output.

    The cases whose names end in "-alone" depend on idle nodes, so they run last, one at a time.
    """

    def transcript(name: str) -> tuple[str, str]:
        return name, run(["timeout", str(TIMEOUT_SECONDS), "bash", "-c", cases[name]])

    alone = [name for name in cases if name.endswith("-alone")]
    with ThreadPoolExecutor(CONCURRENT_CASES) as pool:
        together = dict(pool.map(transcript, (name for name in cases if name not in alone)))
    return together | dict(map(transcript, alone))


def normalize(text: str) -> str:
    """Replace times, and number the job IDs in order of appearance. Every replacement keeps the width."""
    text = re.sub(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d", "YYYY-MM-DDTHH:MM:SS", text)
    text = re.sub(r"(?<=[ |])0:\d\d(?=[ |])", "0:SS", text)
    ids: dict[str, str] = {}
    return re.sub(r"(?<![1-9])7\d{3}(?!\d)", lambda match: ids.setdefault(match[0], f"ID{len(ids) + 1:02}"), text)
