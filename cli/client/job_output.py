"""The output of a job as the server streams it, with the places where some is missing."""

from __future__ import annotations

import secrets
from collections.abc import Generator, Mapping
from io import BytesIO

from rmctl.cli.client.session import Session


def stream_output(
    session: Session, path: str, query: Mapping[str, str], headers: dict[str, str]
) -> Generator[bytes | int, None, None]:
    """Blocks of whole lines. A number stands for so many bytes that are missing there, 0 for an unknown number.

    The server marks such a place with a random word, which no job can print. Raises Unreachable.
    """
    word = secrets.token_hex(16)
    mark = f"{word} ".encode()
    for block in session.client.stream_blocks(path, {**query, "gapMark": word}, headers=headers):
        for part in BytesIO(block) if mark in block else (block,):
            text, found, count = part.partition(mark)
            if not found:
                yield part
            elif int(count):
                yield len(text) + int(count)  # a line that was cut off is missing too
            else:
                yield 0
