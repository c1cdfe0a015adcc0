"""Parses command lines as Slurm's getopt_long does."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from rmctl.cli.errors import CliError
from rmctl.cli.output.terminal import print_info

Parser = Callable[[str], object]
"""Raises ValueError with what it expects."""
Treatment = Literal["honored", "ignored", "warned", "refused"]
VERSION = "slurm-rmctl 22.05.0"
"""Clients choose their options by this number, so it names the Slurm release that rmctl is compared with."""


class ShowHelp(Exception):
    """Its argument is the text to print."""


class Option(NamedTuple):
    """`source` is the option's file or variable, and is empty for the command line."""

    name: str
    text: str
    value: Any
    source: str = ""
    line: int = 0

    def describe(self, message: str) -> str:
        return located(self.source, self.line, f"--{self.name}{'=' if self.text else ''}{self.text}: {message}")


class Options(dict[str, Option]):
    command = "sbatch"
    """The name that warnings start with, because `srun` and `salloc` submit their jobs with `sbatch`'s code."""

    def warn(self, text: str) -> None:
        print_info(f"{self.command}: warning: {text}")

    def value(self, name: str, default: Any = None) -> Any:
        return self[name].value if name in self else default

    def error(self, name: str, message: str, hint: str = "") -> CliError:
        return CliError(self[name].describe(message), hint=hint)


class OptionRow(NamedTuple):
    """Options or fields that are treated alike. `table/rows.py` explains `words`."""

    treatment: Treatment
    words: str
    note: str
    parse: Parser = str


class OptionWord(NamedTuple):
    """One word of a row. `suffix` is `=` if a value is required, and `?` if it is optional."""

    name: str
    aliases: Sequence[str]
    letter: str
    suffix: str
    row: OptionRow


def entries_of(rows: Iterable[OptionRow]) -> dict[str, OptionWord]:
    """Index the rows by name. A later row replaces an earlier one."""
    entries = {}
    for row in rows:
        for word in row.words.split():
            letter, _, long = word.rpartition(",")
            names = long.rstrip("=?")
            name, *aliases = names.split("|")
            entries[name] = OptionWord(name, aliases, letter, long[len(names) :], row)
    return entries


class Syntax:
    """A command's part of the table. `fields` has the rows for the words within an option or a subcommand."""

    def __init__(
        self,
        command: str,
        arguments: str,
        rows: Iterable[OptionRow],
        fields: Mapping[str, Sequence[OptionRow]] | None = None,
    ) -> None:
        self.command = command
        self.hint = f"`rmctl {command} --help` lists the supported options"
        self.entries = entries_of(rows)
        self.fields = {group: entries_of(each) for group, each in (fields or {}).items()}
        self._arguments = arguments
        self._letters = {entry.letter: name for name, entry in self.entries.items() if entry.letter}
        self._names = {each: name for name, entry in self.entries.items() for each in (name, *entry.aliases)}

    def option(self, name: str, text: str, source: str = "", line: int = 0) -> Option:
        """Raises CliError if the option is refused, or its value is invalid."""
        option, row = Option(name, text, None, source, line), self.entries[name].row
        if row.treatment == "refused":
            raise CliError(option.describe(f"not supported; {row.note}"))
        try:
            return option._replace(value=row.parse(text))
        except ValueError as error:
            raise CliError(option.describe(str(error))) from None

    def field(self, group: str, word: str) -> OptionWord:
        """Look up a field, in any case unless it starts with `%`. Raises ValueError if it is unknown or refused."""
        entries = self.fields[group].values()
        fold = str if word.startswith("%") else str.lower
        entry = next((each for each in entries if fold(word) in map(fold, (each.name, *each.aliases))), None)
        if entry is None:
            known = ", ".join(each.name for each in entries if each.row.treatment == "honored")
            raise ValueError(f'"{word}" is not one of {known}')
        if entry.row.treatment == "refused":
            raise ValueError(f"{word} is not supported; {entry.row.note}")
        return entry

    def parse(self, words: Sequence[str], source: str = "", line: int = 0) -> tuple[list[Option], list[str]]:
        """Return the options, and the words from the first argument on. Raises CliError or ShowHelp."""
        options, rest = [], list(words)
        for name, text in self.split(rest, source, line):
            if name in ("help", "usage", "version"):
                if source:
                    raise CliError(located(source, line, f"--{name} is not supported in a script"))
                raise ShowHelp(VERSION if name == "version" else self._help())
            options.append(self.option(name, text, source, line))
        return options, rest

    def split(self, rest: list[str], source: str = "", line: int = 0) -> Iterator[tuple[str, str]]:
        """Remove each leading option from `rest`, and yield its name and text. Raises CliError."""
        while rest and rest[0].startswith("-") and rest[0] != "-" and (word := rest.pop(0)) != "--":
            try:
                name, text = self._long(word) if word.startswith("--") else self._letter(word, rest)
                if text is None and self.entries[name].suffix == "=":
                    if not rest:
                        raise ValueError(f"{word} requires a value")  # noqa: TRY301 - located like the others
                    text = rest.pop(0)
            except ValueError as error:
                raise CliError(located(source, line, str(error)), hint=self.hint) from None
            yield name, text or ""

    def read(self, words: Sequence[str]) -> tuple[Options, list[str]]:
        """Parse options and arguments in any order, and warn. A repeated option's values are joined with commas."""
        options, arguments = Options(), list[str]()
        while words:
            given, rest = self.parse(words)
            for option in given:
                earlier = options.get(name := option.name)
                options[name] = self.option(name, f"{earlier.text},{option.text}") if earlier else option
            arguments, words = arguments + rest[:1], rest[1:]
        if arguments and not self._arguments:
            raise CliError(f'unexpected argument "{arguments[0]}"')
        self.warn_of_ignored(options.values())
        return options, arguments

    def warn_of_ignored(self, options: Collection[Option]) -> None:
        is_quiet = any(option.name == "quiet" for option in options)
        for option in options:
            row = self.entries[option.name].row
            if row.treatment == "warned":
                self.warn(option.describe(f"ignored, because {row.note}"))
            elif row.treatment == "ignored" and not is_quiet:
                self.remark(option.describe(f"ignored, because {row.note}"))

    def warn(self, text: str) -> None:
        print_info(f"{self.command}: warning: {text}")

    def remark(self, text: str) -> None:
        """Warn of something harmless, only on a terminal: scripts read a job's ID from `sbatch 2>&1`."""
        if sys.stderr.isatty():
            self.warn(text)

    def _long(self, word: str) -> tuple[str, str | None]:
        prefix, equals, text = word[2:].partition("=")
        names = self._complete(prefix)
        if len(names) != 1:
            problem = f"is ambiguous: --{', --'.join(names)}" if names else "is not supported"
            raise ValueError(f"--{prefix} {problem}")
        if equals and not self.entries[names[0]].suffix:
            raise ValueError(f'--{names[0]} takes no value, got "{text}"')
        return names[0], text if equals else None

    def _complete(self, prefix: str) -> list[str]:
        if prefix in self._names:
            return [self._names[prefix]]
        return sorted({name for each, name in self._names.items() if each.startswith(prefix)})

    def _letter(self, word: str, rest: list[str]) -> tuple[str, str | None]:
        if (name := self._letters.get(word[1])) is None:
            raise ValueError(f"{word[:2]} is not supported")
        if word[2:] and not self.entries[name].suffix:
            rest.insert(0, f"-{word[2:]}")
            return name, None
        return name, word[2:] or None

    def _help(self) -> str:
        lines = [f"usage: rmctl {self.command} [OPTION]... {self._arguments}".rstrip(), ""]
        for name, entry in sorted(self.entries.items()):
            if entry.row.treatment == "honored":
                letter = f"-{entry.letter}," if entry.letter else ""
                value = {"=": "=VALUE", "?": "[=VALUE]"}.get(entry.suffix, "")
                lines.append(f"  {letter:3} {f'--{name}{value}':26} {entry.row.note}".rstrip())
        ending = 'These mean what they do in Slurm. For the other options, see "Slurm options" in the manual.'
        return "\n".join([*lines, "", ending])


def located(source: str, line: int, text: str) -> str:
    if not source:
        return text
    from rmctl.cli.compose.findings import Location  # only now, because dataclasses take 10 ms to import

    return f"{Location(source, line)}: {text}"
