"""The four things that rmctl can do with an option or a format field.

A row lists words that are treated alike. `J,job-name=` has a letter and takes a value, `nice?` takes a value only after
`=`, and `chdir|workdir=` has a second name. A field is written as it is typed: `%i`, or `JobID|Job` with a second name.
Notes are shown in messages and in the reference, so they start in lower case and have no final period.
"""

from __future__ import annotations

from rmctl.cli.slurm.options import OptionRow, Parser


def honored(words: str, parse: Parser = str, difference: str = "") -> OptionRow:
    return OptionRow("honored", words, difference, parse)


def ignored(words: str, because: str, parse: Parser = str) -> OptionRow:
    """It cannot change the outcome, so it warns only on a terminal. `parse` refuses the values that could."""
    return OptionRow("ignored", words, because, parse)


def warned(words: str, because: str) -> OptionRow:
    """It could change the outcome, but a release has accepted it, so it is ignored with a warning everywhere."""
    return OptionRow("warned", words, because)


def refused(words: str, alternative: str) -> OptionRow:
    return OptionRow("refused", words, alternative)
