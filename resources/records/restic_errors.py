"""Reads restic's error output, because before 0.17, its exit code does not tell failures apart."""

from __future__ import annotations

import json
import re
from contextlib import suppress

RETRY = re.compile(r"\w+\(<.*>.*\) returned error, retrying after \S+ ")
"""Since 0.18, restic retries a missing bucket or a wrong key for 15 minutes."""
PREFIXES = re.compile(rf"^({RETRY.pattern}|Fatal: |repository does not exist: |unable to open config file: |Stat: )+")
MISSING = re.compile(r"(specified key|bucket\b.*) does not exist", re.IGNORECASE)
DAMAGE = re.compile(
    r"ciphertext verification failed|not found in repository|Pack ID does not match|contains damaged pack files"
    r"|invalid data returned|Load\(<data/.*(no such file|does not exist|too short)"
)
SHORT_READ = re.compile(r"Load\(<.*\bEOF\b")
"""Before 0.17, a truncated file and a dropped connection look the same."""
UNRELATED = re.compile(r"no space left|disk quota exceeded|already locked", re.IGNORECASE)
REMEDY = "if the volume is intact, set backup.to to a new location and back it up, or else try older backups"


def list_lines(errors: str) -> list[str]:
    """Return the distinct lines. With `--json`, newer versions wrap the last error in a document."""
    lines: list[str] = []
    for line in errors.splitlines():
        text = line
        with suppress(ValueError, KeyError, TypeError):
            text = str(json.loads(line)["message"])
        lines += (each.strip().removeprefix("Fatal: ") for each in text.splitlines() if each.strip())
    return list(dict.fromkeys(lines))


def find_cause(errors: str) -> str:
    """Return why restic could not open a repository, in the same words for every version."""
    causes = [line for line in errors.splitlines() if PREFIXES.match(line)]
    cause = PREFIXES.sub("", causes[-1]) if causes else "; ".join(list_lines(errors))
    return cause.rstrip(". ")


def proves_damage(errors: str, url: str) -> bool:
    return bool(DAMAGE.search(errors) or (url.startswith("/") and SHORT_READ.search(errors)))


def advise_on_read(errors: str, url: str, remedy: str = REMEDY) -> str:
    """Return the advice for a repository that was opened but could not be read. An unknown error may be an outage."""
    if proves_damage(errors, url):
        return describe_damage(url, remedy)
    if UNRELATED.search(errors):
        return ""
    return f"if this recurs while {url} is accessible, the repository may be damaged; {remedy}"


def describe_damage(url: str, remedy: str = REMEDY) -> str:
    """restic does not read the data that a new backup shares with earlier ones."""
    return f"the repository {url} is damaged, and later backups can share the damage; {remedy}"
