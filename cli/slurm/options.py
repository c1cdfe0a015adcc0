"""Parses command lines as Slurm's getopt_long does."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from rmctl.cli.errors import CliError
from rmctl.cli.output.terminal import print_info

Parser = Callable[[str], object]
"""Raises ValueError with what it expects."""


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
    def value(self, name: str, default: Any = None) -> Any:
        return self[name].value if name in self else default

    def error(self, name: str, message: str, hint: str = "") -> CliError:
        return CliError(self[name].describe(message), hint=hint)


def ignored(text: str) -> str:
    """The parser of an option that only draws a warning."""
    return text


class Syntax:
    """A command's options, by parser. `J,job-name=` takes a value, and `nice?` takes one only after `=`."""

    def __init__(self, command: str, arguments: str, table: Mapping[Parser, str]) -> None:
        self.command = command
        self.hint = f"`rmctl {command} --help` lists the supported options"
        self._arguments = arguments
        self._letters: dict[str, str] = {}
        self._options: dict[str, tuple[str, Parser]] = {}
        for parser, words in table.items():
            for letter, _, long in (word.rpartition(",") for word in words.split()):
                name = self._letters[letter] = long.rstrip("=?")
                self._options[name] = long[len(name) :], parser

    def option(self, name: str, text: str, source: str = "", line: int = 0) -> Option:
        """Raises CliError if the value is invalid."""
        option = Option(name, text, None, source, line)
        try:
            return option._replace(value=self._options[name][1](text))
        except ValueError as error:
            raise CliError(option.describe(str(error))) from None

    def parse(self, words: Sequence[str], source: str = "", line: int = 0) -> tuple[list[Option], list[str]]:
        """Return the options, and the words from the first argument on. Raises CliError or ShowHelp."""
        options, rest = [], list(words)
        while rest and rest[0].startswith("-") and rest[0] != "-" and (word := rest.pop(0)) != "--":
            if word == "--help" and not source:
                raise ShowHelp(self._help())
            try:
                name, text = self._long(word) if word.startswith("--") else self._letter(word, rest)
                if text is None and self._options[name][0] == "=":
                    if not rest:
                        raise ValueError(f"{word} requires a value")  # noqa: TRY301 - located like the others
                    text = rest.pop(0)
            except ValueError as error:
                raise CliError(located(source, line, str(error)), hint=self.hint) from None
            options.append(self.option(name, text or "", source, line))
        return options, rest

    def read(self, words: Sequence[str]) -> tuple[Options, list[str]]:
        """Parse options and arguments in any order. The values of a repeated option are joined with commas."""
        options, arguments = Options(), list[str]()
        while words:
            given, rest = self.parse(words)
            for option in given:
                earlier = options.get(name := option.name)
                options[name] = self.option(name, f"{earlier.text},{option.text}") if earlier else option
            arguments, words = arguments + rest[:1], rest[1:]
        if arguments and not self._arguments:
            raise CliError(f'unexpected argument "{arguments[0]}"')
        return options, arguments

    def warn_of_ignored(self, options: Iterable[Option]) -> None:
        for option in options:
            if self._options[option.name][1] is ignored:
                self.warn(option.describe("ignored, because rmctl has no equivalent"))

    def warn(self, text: str) -> None:
        print_info(f"{self.command}: warning: {text}")

    def _long(self, word: str) -> tuple[str, str | None]:
        prefix, equals, text = word[2:].partition("=")
        names = [prefix] if prefix in self._options else [name for name in self._options if name.startswith(prefix)]
        if len(names) != 1:
            problem = f"is ambiguous: --{', --'.join(names)}" if names else "is not supported"
            raise ValueError(f"--{prefix} {problem}")
        if equals and not self._options[names[0]][0]:
            raise ValueError(f'--{names[0]} takes no value, got "{text}"')
        return names[0], text if equals else None

    def _letter(self, word: str, rest: list[str]) -> tuple[str, str | None]:
        if (name := self._letters.get(word[1])) is None:
            raise ValueError(f"{word[:2]} is not supported")
        if word[2:] and not self._options[name][0]:
            rest.insert(0, f"-{word[2:]}")
            return name, None
        return name, word[2:] or None

    def _help(self) -> str:
        letters = {name: f"-{letter}," for letter, name in self._letters.items() if letter}
        lines = [f"usage: rmctl {self.command} [OPTION]... {self._arguments}".rstrip(), ""]
        for name, (suffix, parser) in sorted(self._options.items()):
            note = "  (ignored, with a warning)" if parser is ignored else ""
            lines.append(f"  {letters.get(name, ''):3} --{name}{'=VALUE' if suffix == '=' else ''}{note}")
        return "\n".join([*lines, "", 'The options mean what they do in Slurm; see "Coming from Slurm" in the manual.'])


def located(source: str, line: int, text: str) -> str:
    if not source:
        return text
    from rmctl.cli.compose.findings import Location  # only now, because dataclasses take 10 ms to import

    return f"{Location(source, line)}: {text}"
