"""Finds the images that a Dockerfile uses."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

COMMENT = re.compile(r"^\s*#.*\n?", re.MULTILINE)
CONTINUATION = re.compile(r"\\[ \t]*\r?\n")
ARGUMENT = re.compile(r"""(\w+)(?:=("[^"]*"|'[^']*'|\S*))?""")
VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?([-+])([^}]*))?\})")
FROM = re.compile(r"(?:--\S+ )*(?P<image>\S+)(?: AS (?P<stage>\S+))?", re.IGNORECASE)
SOURCE_FLAG = re.compile(r"(?:--|--mount=(?:\S*,)?)from=([^,\s]+)")


def find_used_images(dockerfile: str, arguments: Mapping[str, str]) -> dict[str, str]:
    """Return the images in `FROM`, `COPY --from` and `RUN --mount` that are not stages, by their text in the file."""
    variables: dict[str, str] = {}
    stages: set[str] = set()
    used: dict[str, str] = {}
    for instruction, words in _instructions(dockerfile):
        if instruction == "ARG" and not used:  # a stage's own arguments cannot name an image
            for name, default in ARGUMENT.findall(" ".join(words)):
                variables[name] = arguments.get(name, _expand(default, variables))
        elif instruction == "FROM" and (source := FROM.fullmatch(" ".join(words))):
            used[source["image"]] = _expand(source["image"], variables)
            stages.add((source["stage"] or "").lower())
        elif instruction in ("COPY", "RUN"):
            used |= {flag[1]: flag[1] for word in words if (flag := SOURCE_FLAG.match(word))}
    return {text: image for text, image in used.items() if image.lower() not in stages}


def _instructions(dockerfile: str) -> Iterator[tuple[str, list[str]]]:
    for line in CONTINUATION.sub("", COMMENT.sub("", dockerfile)).splitlines():
        if words := line.split():
            yield words[0].upper(), words[1:]


def _expand(word: str, variables: Mapping[str, str]) -> str:
    def substitute(reference: re.Match[str]) -> str:
        value, operator = variables.get(reference[1] or reference[2], ""), reference[3]
        if (operator == "-" and not value) or (operator == "+" and value):
            return _expand(reference[4], variables)
        return value

    return VARIABLE.sub(substitute, word.strip("\"'"))
