"""Streams a job's output from the server and reports gaps in it."""

from __future__ import annotations

import secrets
from collections.abc import Generator, Mapping
from http import HTTPStatus
from io import BytesIO
from itertools import chain

from rmctl.cli import messages
from rmctl.cli.client.outages import Outage
from rmctl.cli.client.session import Session
from rmctl.cli.client.transport.http import whole_lines
from rmctl.cli.errors import ApiStatusError, Unreachable
from rmctl.cli.output.terminal import warn

END = b"end"


def stream_output(
    session: Session, path: str, query: Mapping[str, str], headers: dict[str, str]
) -> Generator[bytes | int, None, None]:
    """Yield blocks of complete lines, and for each gap the number of missing bytes (0 if unknown).

    The server marks gaps with a random token that a job cannot forge. Raises Unreachable. Output that is
    followed until the job is deleted outlasts an outage.
    """
    token = secrets.token_hex(16)
    mark = f"{token} ".encode()
    query = {**query, "gapMark": token}
    if "follow" in query and "untilEnd" not in query:
        blocks = whole_lines(_follow_chunks(session, path, query, headers))
    else:
        blocks = session.client.stream_blocks(path, query, headers=headers)
    for block in blocks:
        for part in BytesIO(block) if mark in block else (block,):
            text, separator, count = part.partition(mark)
            if not separator:
                yield part
            elif int(count):
                yield len(text) + int(count)  # the truncated line counts as missing too
            else:
                yield 0
    session.check_login()


def _follow_chunks(
    session: Session, path: str, query: Mapping[str, str], headers: dict[str, str]
) -> Generator[bytes, None, None]:
    """Yield each chunk once the cursor after it has arrived, and resume from that cursor after an outage."""
    token, outage = secrets.token_hex(16), Outage(session)
    mark, query = f"{token} ".encode(), {**query, "cursorMark": token}
    while True:
        with outage.tolerated():
            received: dict[str, str] = {}
            blocks = session.client.stream_blocks(path, query, headers=received)
            try:
                first = next(blocks, b"")
            except ApiStatusError as error:
                if error.code != HTTPStatus.NOT_FOUND or not outage.is_ongoing:
                    raise
                outage.end()
                warn(f"{error.message}; its output during the outage is not available")
                return
            if "cursor" not in query:
                headers.update(received)
            unconfirmed: list[bytes] = []
            for block in chain([first], blocks):
                text, *marked = block.split(mark)
                unconfirmed.append(text)
                for cursor, _, following in (piece.partition(b"\n") for piece in marked):
                    outage.end()
                    yield b"".join(unconfirmed)
                    if cursor == END:
                        return
                    query["cursor"], unconfirmed = cursor.decode(), [following]
            session.check_login()
            raise Unreachable(messages.LOST.format(address=session.address, why="the server has ended the stream"))
