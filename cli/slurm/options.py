"""Parses command lines as Slurm's getopt_long does, and the values that several commands share."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeVar

from rmctl.cli.errors import CliError
from rmctl.cli.output.terminal import print_info
from rmctl.cli.slurm.allocation import SIGNALS

T = TypeVar("T")
LINUX_SIGNALS = (1, 2, 3, 6, 10, 12, 14, 15, 18, 23, 24, 28)
"""The numbers of `SIGNALS`."""
MIB_PER_UNIT = {"K": 1 / 1024, "": 1, "M": 1, "G": 1024, "T": 1024**2}
MAX_TIME_SECONDS = 365 * 86400
MAX_HOSTS = 100_000


class ShowHelp(Exception):
    """The command has been asked for a text, which is the exception's argument."""


class Option(NamedTuple):
    """An option as it was given. `source` is its file or variable, and is empty for the command line."""

    name: str
    value: str
    source: str = ""
    line: int = 0

    def describe(self, message: str) -> str:
        text = f"--{self.name}{'=' if self.value else ''}{self.value}: {message}"
        return located(self.source, self.line, text)

    def parse(self, parser: Callable[[str], T]) -> T:
        try:
            return parser(self.value)
        except ValueError as error:
            raise CliError(self.describe(str(error))) from None


class Syntax:
    """A command's options. In `names`, `J,job-name=` takes a value, and `nice?` takes one only after `=`."""

    def __init__(self, command: str, arguments: str, names: str, ignored: str = "") -> None:
        self.command = command
        self._arguments = arguments
        self._short: dict[str, str] = {}
        self._suffixes: dict[str, str] = {}
        self.ignored = {word.rpartition(",")[2].rstrip("=?") for word in ignored.split()}
        for word in f"{names} {ignored} help".split():
            short, _, long = word.rpartition(",")
            name = long.rstrip("=?")
            self._suffixes[name] = long[len(name) :]
            self._short |= dict.fromkeys(short.split(","), name)

    def parse(self, words: Sequence[str], source: str = "", line: int = 0) -> tuple[list[Option], list[str]]:
        """Return the options, and the words from the first argument on. Raises CliError or ShowHelp."""
        options, rest = [], list(words)
        while rest and rest[0].startswith("-") and rest[0] != "-":
            if (word := rest.pop(0)) == "--":
                break
            try:
                name, value = self._long(word, rest) if word.startswith("--") else self._letter(word, rest)
            except ValueError as error:
                hint = f"`rmctl {self.command} --help` lists the supported options"
                raise CliError(located(source, line, str(error)), hint=hint) from None
            if name == "help":
                if source:
                    raise CliError(located(source, line, f"{word} is valid only on the command line"))
                raise ShowHelp(self._help())
            options.append(Option(name, value, source, line))
        return options, rest

    def read(self, words: Sequence[str]) -> tuple[dict[str, Option], list[str]]:
        """Parse options and arguments in any order. The values of a repeated option are joined with commas."""
        options, arguments = dict[str, Option](), list[str]()
        while words:
            given, rest = self.parse(words)
            for option in given:
                earlier = options[option.name].value + "," if option.name in options and option.value else ""
                options[option.name] = option._replace(value=earlier + option.value)
            arguments, words = arguments + rest[:1], rest[1:]
        self.warn_of_ignored(options.values())
        return options, arguments

    def warn_of_ignored(self, options: Iterable[Option]) -> None:
        for option in options:
            if option.name in self.ignored:
                self.warn(option.describe("ignored, because rmctl has no equivalent"))

    def warn(self, text: str) -> None:
        print_info(f"{self.command}: warning: {text}")

    def _long(self, word: str, rest: list[str]) -> tuple[str, str]:
        prefix, equals, value = word[2:].partition("=")
        names = [prefix] if prefix in self._suffixes else [name for name in self._suffixes if name.startswith(prefix)]
        if len(names) != 1:
            choices = ", ".join(f"--{name}" for name in names)
            raise ValueError(f"--{prefix} is ambiguous: {choices}" if names else f"--{prefix} is not supported")
        if equals and not self._suffixes[names[0]]:
            raise ValueError(f'--{names[0]} takes no value, got "{value}"')
        return names[0], _next(word, rest) if self._suffixes[names[0]] == "=" and not equals else value

    def _letter(self, word: str, rest: list[str]) -> tuple[str, str]:
        if (name := self._short.get(word[1])) is None:
            raise ValueError(f"{word[:2]} is not supported")
        if self._suffixes[name]:
            return name, word[2:] or (_next(word, rest) if self._suffixes[name] == "=" else "")
        rest[:0] = [f"-{word[2:]}"] if word[2:] else []
        return name, ""

    def _help(self) -> str:
        from textwrap import fill

        letters = {name: f"-{letter}|" for letter, name in self._short.items() if letter}
        lines = [f"usage: rmctl {self.command} [OPTION]... {self._arguments}".rstrip()]
        for title, is_ignored in (("options", False), ("ignored with a warning", True)):
            names = [name for name in self._suffixes if (name in self.ignored) == is_ignored]
            text = "  ".join(f"{letters.get(name, '')}--{name}{self._suffixes[name].strip('?')}" for name in names)
            body = fill(text, 100, initial_indent="  ", subsequent_indent="  ", break_on_hyphens=False)
            lines += ["", f"{title}:", body] if names else []
        return "\n".join([*lines, "", 'The options mean what they do in Slurm; see "Coming from Slurm" in the manual.'])


def _next(word: str, rest: list[str]) -> str:
    if not rest:
        raise ValueError(f"{word} requires a value")
    return rest.pop(0)


def located(source: str, line: int, text: str) -> str:
    if not source:
        return text
    from rmctl.cli.compose.findings import Location  # only now, because dataclasses take 10 ms to import

    return f"{Location(source, line)}: {text}"


def positive(text: str) -> int:
    if not re.fullmatch("[0-9]{1,6}", text) or not int(text):
        raise ValueError("expected a whole number from 1 to 999999")
    return int(text)


def node_count(text: str) -> int:
    """Return the minimum of `MIN-MAX`."""
    low, dash, high = text.partition("-")
    if dash and positive(high) < positive(low):
        raise ValueError("the minimum must come first")
    return positive(low)


def gpus(text: str) -> tuple[str, int]:
    """Return the model, which may be empty, and the number."""
    if not (match := re.fullmatch(r"(?:([A-Za-z0-9][-\w.]*):)?([0-9]{1,4})", text, re.ASCII)):
        raise ValueError("expected N or MODEL:N, such as 2 or h100:2")
    return match[1] or "", int(match[2])


def gres(text: str) -> tuple[str, int]:
    kind, _, rest = text.removeprefix("gres:").removeprefix("gres/").partition(":")
    if kind.lower() == "none":
        return "", 0
    if kind != "gpu" or "," in text:
        raise ValueError("expected gpu, gpu:N or gpu:MODEL:N; other resources are not supported")
    return gpus(rest if rest.rpartition(":")[2].isdecimal() else f"{rest}:1".removeprefix(":"))


def mebibytes(text: str) -> int:
    if not (match := re.fullmatch("([0-9]{1,10})(?:([KMGT])B?)?", text.upper())):
        raise ValueError("expected a whole number with an optional unit, such as 500M or 16G")
    return -int(-int(match[1]) * MIB_PER_UNIT[match[2] or ""] // 1)


def time_limit(text: str) -> int:
    """Return seconds, rounded up to whole minutes as in Slurm, or 0 for no limit."""
    if text.lower() in ("infinite", "unlimited", "-1"):
        return 0
    if not (match := re.fullmatch(r"(?:([0-9]{1,9})-)?([0-9]{1,9}(?::[0-9]{1,9}){0,2})", text)):
        raise ValueError("expected MINUTES, MINUTES:SECONDS, HOURS:MINUTES:SECONDS or DAYS-HOURS[:MINUTES[:SECONDS]]")
    parts = [int(part) for part in match[2].split(":")]
    units = (3600, 60, 1) if match[1] or len(parts) == 3 else (60, 1)
    seconds = int(match[1] or 0) * 86400 + sum(part * unit for part, unit in zip(parts, units, strict=False))
    if seconds > MAX_TIME_SECONDS:
        raise ValueError("must be at most 365 days")
    return -(-seconds // 60) * 60


def signal_name(text: str, *, to_script: bool = False) -> str:
    """Return the signal that makes the launcher pass this one on."""
    name = dict(zip(map(str, LINUX_SIGNALS), SIGNALS, strict=True)).get(text, text.upper().removeprefix("SIG"))
    if name not in SIGNALS:
        raise ValueError(f"expected one of the signals {', '.join(SIGNALS)}")
    return f"RTMIN+{SIGNALS.index(name)}".removesuffix("+0") if to_script else name


def hosts(text: str) -> list[str]:
    """Expand `n[01-03,07],head`."""
    names = []
    for group in re.findall(r"(?:[^,\s\[]|\[[^\]]*\]?)+", text):
        expanded = [""]
        for position, part in enumerate(re.split(r"\[([^\]]*)\]", group)):
            endings = _numbered(part) if position % 2 else [part]
            if "[" in part or "]" in part or len(expanded) * len(endings) > MAX_HOSTS:
                raise ValueError(f"expected up to {MAX_HOSTS} node names, such as n[1-3],head")
            expanded = [start + ending for start in expanded for ending in endings]
        names += expanded
    return names


def _numbered(text: str) -> list[str]:
    numbers = []
    for part in text.split(","):
        match = re.fullmatch("([0-9]{1,9})(?:-([0-9]{1,9}))?", part)
        if match is None or not 0 <= int(match[2] or match[1]) - int(match[1]) < MAX_HOSTS:
            raise ValueError(f'"{part}" is not a number or a range such as 1-3')
        numbers += [str(each).zfill(len(match[1])) for each in range(int(match[1]), int(match[2] or match[1]) + 1)]
    return numbers


def one_of(*choices: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text not in choices:
            raise ValueError(f"expected {' or '.join(filter(None, choices)) or 'no value'}")
        return text

    return parse


def value_of(options: dict[str, Option], name: str, parser: Callable[[str], T], default: Any) -> T:
    return options[name].parse(parser) if name in options else default
