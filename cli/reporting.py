"""Error reporting: the message and hint go to stderr, and with `-o json` a Status object goes to stdout."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rmctl.cli.errors import CliError
from rmctl.cli.output.formats import emit_json
from rmctl.cli.output.terminal import print_info
from rmctl.resources.names import to_wire_name

MAX_LINES = 20


def report(error: CliError, args: Sequence[str]) -> None:
    """Print an error. `args` is the command line, which is checked for `-o json`."""
    restore_keys(error, (key for word in args for key in (word, word.partition("/")[2])))
    if wants_json(args):
        emit_json(error.document())
    lines = list(error.lines())
    if len(lines) > MAX_LINES + 1:  # after that many errors, the server adds a line that says that it has stopped
        lines[MAX_LINES:] = [f"and {len(lines) - MAX_LINES} more"]
    for line in lines:
        print_info(f"rmctl: error: {line}")
    if error.hint:
        print_info(f"hint: {error.hint}")


def restore_keys(error: CliError, keys: Iterable[str]) -> None:
    """Replace key digests in an error message with the keys. The server knows custom resources only by digest."""
    for key in keys:
        if key and key.isprintable():
            error.message = error.message.replace(to_wire_name(key), key)


def wants_json(args: Sequence[str]) -> bool:
    """Return True if the command line contains any spelling of `-o json`."""
    options = list(args[: args.index("--")] if "--" in args else args)
    for index, word in enumerate(options):
        if word in ("-ojson", "-o=json", "--output=json"):
            return True
        if word in ("-o", "--output") and options[index + 1 : index + 2] == ["json"]:
            return True
    return False
