"""The print boundary: all output passes through here, with control and bidi characters escaped."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import TextIO


def _escaped(character: str) -> str:
    code = ord(character)
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def safe(text: str) -> str:
    """One line of text that cannot move the cursor, change a colour or reverse the writing direction: all characters
    that Unicode classes as control, format, surrogate or separator are escaped, except the space."""
    if text.isprintable():
        return text
    return "".join(letter if letter.isprintable() else _escaped(letter) for letter in text)


def safe_lines(text: str) -> str:
    """As `safe`, with line ends and tabs kept."""
    if text.replace("\n", " ").replace("\t", " ").isprintable():
        return text
    return "\n".join("\t".join(map(safe, line.split("\t"))) for line in text.split("\n"))


def safe_json(text: str) -> str:
    """As `safe`, with JSON escapes, so that JSON stays JSON. Line ends are kept: in JSON they only separate values."""
    if text.replace("\n", "").isprintable():
        return text
    return "".join(letter if letter.isprintable() or letter == "\n" else _json_escaped(letter) for letter in text)


def _json_escaped(character: str) -> str:
    code = ord(character)
    if code < 0x10000:
        return f"\\u{code:04x}"
    return f"\\u{0xD800 + ((code - 0x10000) >> 10):04x}\\u{0xDC00 + (code & 0x3FF):04x}"


def prepare() -> None:
    """Makes stdout and stderr usable: characters outside their encoding are escaped, a closed stream becomes null."""
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_WRONLY), "w", encoding="utf-8"))
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")


def use_utf8() -> None:
    """Switches stdout to UTF-8, for output that programs read: the escapes of another encoding would change values."""
    if hasattr(sys.stdout, "reconfigure") and sys.stdout.encoding != "utf-8":
        sys.stdout.reconfigure(encoding="utf-8", errors="backslashreplace")


def out(text: str = "") -> None:
    """Prints one line of data, which must have passed through `safe`."""
    sys.stdout.write(text + "\n")


def out_lines(lines: Iterable[str]) -> None:
    sys.stdout.write("".join(line + "\n" for line in lines))


def say(text: str) -> None:
    """Prints one line of progress or advice on stderr."""
    sys.stdout.flush()
    sys.stderr.write(safe(text) + "\n")
    sys.stderr.flush()


def warn(text: str) -> None:
    say(f"rmctl: warning: {text}")


def on_terminal() -> bool:
    """Whether a person reads stdout."""
    return sys.stdout.isatty()


def coloured(stream: TextIO | None = None) -> bool:
    """Whether a stream, stdout by default, is a terminal that may be drawn on with colours."""
    return (stream or sys.stdout).isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def tint(text: str, code: str) -> str:
    """`text` in a colour, an SGR code, if stdout takes colours."""
    return f"\x1b[{code}m{text}\x1b[0m" if coloured() else text


def hush() -> None:
    """Discards further output after a closed pipe, even that of the interpreter at exit."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, sys.stdout.fileno())
