"""The global flags, which may stand anywhere on the command line."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from rmctl.cli.command_table import VERBS
from rmctl.cli.errors import UsageProblem

LONG = {
    "--project": "project",
    "--namespace": "project",
    "--server": "server",
    "--context": "context",
    "--output": "output",
}
SHORT = {"-p": "project", "-n": "project", "-o": "output"}
RESPELLED = {"--dry-run": "--dry-run=server", "--all-namespaces": "--all-projects"}


class Flags(NamedTuple):
    """The values as given; None for a flag that is absent."""

    project: str | None = None
    server: str | None = None
    context: str | None = None
    output: str | None = None
    earlier_projects: tuple[str, ...] = ()
    """The values of a repeated -p before the last one. Only commands that take several projects use them."""


def split(words: Sequence[str]) -> tuple[Flags, str | None, list[str]]:
    """The global flags, the verb, and the words for the verb. Raises UsageProblem for a flag without a value."""
    flags, verb, rest = Flags(), None, list[str]()
    queue = list(words)
    while queue:
        word = queue.pop(0)
        if word == "--":
            return flags, verb, [*rest, word, *queue]
        if verb is None and not word.startswith("-"):
            verb = word
            if verb in VERBS and VERBS[verb].own_flags:
                return flags, verb, [*rest, *queue]
            continue
        field, value = _global(word)
        if field is None:
            value_follows = word == "--dry-run" and queue[:1] in (["client"], ["server"])
            rest.append(f"{word}={queue.pop(0)}" if value_follows else _respelled(word))
        else:
            if value is None:
                if not queue:
                    raise UsageProblem(f"{word} needs a value")
                value = queue.pop(0)
            if verb == "logs" and word.startswith("-n") and value.isdecimal():
                rest += ["--tail", value]  # as in tail and journalctl; `-p 5` is the project 5
                continue
            if verb == "patch" and word.startswith("-p") and value[:1] in ("{", "["):
                rest += ["--patch", value]  # as in kubectl: no project has such a name
                continue
            if field == "project" and flags.project is not None:
                flags = flags._replace(earlier_projects=(*flags.earlier_projects, flags.project))
            given: dict[str, Any] = {field: value}
            flags = flags._replace(**given)
    return flags, verb, rest


def _global(word: str) -> tuple[str | None, str | None]:
    """The field that a word sets, and its value if the word contains one."""
    name, equals, value = word.partition("=")
    if name in LONG:
        return LONG[name], value if equals else None
    short = word[:2]
    if short in SHORT and not word.startswith("--"):
        return SHORT[short], word[2:].removeprefix("=") or None
    return None, None


def _respelled(word: str) -> str:
    """Rewrite `--wait=false` as `--no-wait`, a bare `--dry-run` as `--dry-run=server`, and kubectl's word for -A."""
    if word in RESPELLED:
        return RESPELLED[word]
    name, _, value = word.partition("=")
    if not name.startswith("--") or value not in ("true", "false"):
        return word
    return name if value == "true" else f"--no-{name[2:]}"
