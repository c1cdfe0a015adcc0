"""Streams a job's output from the server and reports gaps in it."""

from __future__ import annotations

import secrets
from collections.abc import Generator, Mapping
from io import BytesIO

from rmctl.cli.client.session import Session


def stream_output(
    session: Session, path: str, query: Mapping[str, str], headers: dict[str, str]
) -> Generator[bytes | int, None, None]:
    """Yield blocks of complete lines, and for each gap the number of missing bytes (0 if unknown).

    The server marks gaps with a random token that a job cannot forge. Raises Unreachable.
    """
    token = secrets.token_hex(16)
    mark = f"{token} ".encode()
    for block in session.client.stream_blocks(path, {**query, "gapMark": token}, headers=headers):
        for part in BytesIO(block) if mark in block else (block,):
            text, separator, count = part.partition(mark)
            if not separator:
                yield part
            elif int(count):
                yield len(text) + int(count)  # the truncated line counts as missing too
            else:
                yield 0
