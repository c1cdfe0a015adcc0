"""Expands the strings that abbreviate a command, a port, a mount, a device or a host entry."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator
from dataclasses import replace

from rmctl.cli.compose.nodes import Mapping, Node, Part, Scalar, Sequence
from rmctl.cli.compose.scalars import WINDOWS_PATH, Invalid, ValueScope, expected
from rmctl.cli.compose.strings import Slicer, joined, literal, rewritten, split
from rmctl.resources.ports import MAX_RANGE_PORTS, port_numbers

COMMAND_TOKEN = re.compile(
    r"""(?P<space>[ \t\r\n]+)|'(?P<single>[^']*)'|"(?P<double>(?:[^"\\]|\\.)*+)"|(?P<escape>\\.)"""
    r"""|(?P<operator>[;&|<>])|(?P<word>\$\([^()]*\)|[^ \t\r\n'"\\;&|<>()`$]+|[$`])|(?P<stray>.)""",
    re.DOTALL,
)
ESCAPE = re.compile(r"\\(.)", re.DOTALL)
ESCAPED = {"n": "\n", "t": "\t"}
PORT_RANGE = r"[0-9]{1,5}(?:-[0-9]{1,5})?"
PORT = re.compile(
    rf"(?:(?:\[(?P<ipv6>.*)\]:|(?P<ip>.*):)?(?P<published>{PORT_RANGE})?:)?(?P<target>{PORT_RANGE})(?:/(?P<protocol>\w*))?"
)
PORT_SYNTAX = "[[IP:]HOST_PORT:]CONTAINER_PORT[/PROTOCOL]"
VALUES_PER_PORT = 25
"""What a port counts against the size limit, which allows 20,000 of them."""
PROPAGATION_MODES = ("private", "rprivate", "shared", "rshared", "slave", "rslave")
DESKTOP_OPTIONS = ("cached", "delegated", "consistent")


def command_words(command: Scalar, scope: ValueScope) -> Sequence:
    """Split a command as compose does: it honors quotes and backslashes, and stops at the first shell operator."""
    slicer = Slicer(command)
    words: list[list[Part]] = []
    in_word = in_backquotes = False
    for token in COMMAND_TOKEN.finditer(slicer.text):
        scope.report.spend(command.location, 1)
        kind = token.lastgroup or ""
        in_backquotes ^= token[0] == "`"
        if kind == "stray" and not (in_backquotes and token[0] in "()"):
            raise Invalid("the command has an unmatched quote, an unquoted parenthesis or a trailing backslash")
        if kind == "operator" and not in_backquotes:
            if in_word and token[0] == ">" and re.fullmatch("[0-9]+", "".join(part.text for part in words[-1])):
                words.pop()  # a file descriptor, as in 2>
            message = "no shell runs this command, so it ends at the first ;, &, |, < or >; use sh -c '...'"
            scope.report.warn(command.location, scope.path, message)
            break
        if kind == "space" and not in_backquotes:
            in_word = False
            continue
        if not in_word:
            words.append([])
            in_word = True
        start, end = token.span(kind)
        has_escapes = kind in ("double", "escape") and not in_backquotes
        words[-1] += _unescaped(slicer, start, end) if has_escapes else slicer.parts(start, end)
    if in_backquotes:
        raise Invalid("the command has an unmatched backquote")
    return Sequence(tuple(joined(word, command.location) for word in words), command.location)


def _unescaped(slicer: Slicer, start: int, end: int) -> Iterator[Part]:
    for escape in ESCAPE.finditer(slicer.text, start, end):
        yield from slicer.parts(start, escape.start())
        yield from (replace(part, text=ESCAPED.get(part.text, part.text)) for part in slicer.parts(*escape.span(1)))
        start = escape.end()
    yield from slicer.parts(start, end)


def port_mappings(port: Scalar, scope: ValueScope) -> Iterator[Mapping]:
    """Yield one mapping per container port."""
    slicer = Slicer(port)
    match = PORT.fullmatch(slicer.text)
    if match is None:
        raise expected(PORT_SYNTAX, port)
    shared: dict[str, Node] = {}
    for group in ("ipv6", "ip"):
        if match[group]:
            shared["host_ip"] = ip_address(slicer.cut(*match.span(group)), scope)
    if match["protocol"]:
        shared["protocol"] = slicer.cut(*match.span("protocol"))
    targets = _port_range(match["target"], port)
    published = [str(number) for number in _port_range(match["published"], port)] if match["published"] else []
    if len(targets) == 1 and len(published) > 1:
        published = [f"{published[0]}-{published[-1]}"]
    if published and len(published) != len(targets):
        raise Invalid(f"the host and container port ranges in {port.quoted} differ in length")
    scope.report.spend(port.location, VALUES_PER_PORT * len(targets))
    for index, target in enumerate(targets):
        entries = {**shared, "target": replace(slicer.cut(*match.span("target")), value=target)}
        if published:
            entries["published"] = rewritten(slicer.cut(*match.span("published")), published[index])
        yield Mapping(entries, port.location)


def _port_range(text: str, port: Scalar) -> range:
    first, _, last = text.partition("-")
    if not int(first) <= int(last or first) <= 65535:
        raise expected("ports up to 65535, and ranges in ascending order", port)
    numbers = port_numbers(text)
    if len(numbers) > MAX_RANGE_PORTS:
        raise Invalid(f"{port.quoted} has {len(numbers)} ports, but a range can have at most {MAX_RANGE_PORTS}")
    return numbers


def ip_address(node: Node, _scope: ValueScope) -> Node:
    try:
        ipaddress.ip_address(str(node.value) if isinstance(node, Scalar) else "")
    except ValueError:
        raise expected("an IP address", node) from None
    return node


def mount_mapping(mount: Scalar, scope: ValueScope) -> Mapping:
    """Expand `[SOURCE:]TARGET[:OPTIONS]`. The source is a host path if it starts with `.`, `/` or `~`."""
    location = mount.location
    pieces = split(mount, ":", 3)
    texts = [str(piece.value) for piece in pieces]
    # "v:/data:ro" mounts the volume v, but "c:/data:/data" starts with a drive letter.
    if WINDOWS_PATH.match(str(mount.value)) and ("\\" in "".join(texts[:2]) or "".join(texts[2:]).startswith("/")):
        raise Invalid(f"{mount.quoted} has a Windows path; use a relative path with forward slashes")
    if len(pieces) > 3 or not all(texts):
        raise expected("[SOURCE:]TARGET[:OPTIONS]", mount)
    if len(pieces) == 1:
        return Mapping({"type": literal("volume", location), "target": mount}, location)

    is_bind = texts[0].startswith((".", "/", "~"))
    entries: dict[str, Node] = {"type": literal("bind" if is_bind else "volume", location)}
    entries |= {"source": pieces[0], "target": pieces[1]}
    bind: dict[str, Node] = {"create_host_path": Scalar(True, location)} if is_bind else {}
    for option in split(pieces[2], ",", 16) if len(pieces) == 3 else ():
        if option.value in ("ro", "rw"):
            entries["read_only"] = replace(option, value=option.value == "ro")
        elif option.value == "nocopy":
            entries["volume"] = Mapping({"nocopy": replace(option, value=True)}, location)
        elif option.value in ("z", "Z"):
            bind["selinux"] = option
        elif option.value in PROPAGATION_MODES:
            bind["propagation"] = option
        elif option.value not in DESKTOP_OPTIONS:
            scope.report.warn(location, scope.path, f"unknown mount option {option.quoted} is ignored")
    if bind:
        entries["bind"] = Mapping(bind, location)
    return Mapping(entries, location)


def device_mapping(device: Scalar, _scope: ValueScope) -> Mapping:
    pieces = split(device, ":", 3)
    if len(pieces) > 3:
        raise expected("HOST_PATH[:CONTAINER_PATH[:PERMISSIONS]]", device)
    entries: dict[str, Node] = {
        "source": pieces[0],
        "target": pieces[0],
        "permissions": literal("rwm", device.location),
    }
    entries.update((key, piece) for key, piece in zip(tuple(entries), pieces, strict=False) if piece.value)
    return Mapping(entries, device.location)


def host_entry(entry: Scalar) -> tuple[Scalar, list[Scalar]]:
    """Split `HOST=ADDRESS,...` or `HOST:ADDRESS,...`."""
    host, *addresses = split(entry, "=" if "=" in str(entry.value) else ":", 1)
    if not host.value or not addresses:
        raise expected("HOST=ADDRESS", entry)
    return host, split(addresses[0], ",", 64)
