"""Keeps idle responses alive behind a load balancer that closes idle connections.

Filler bytes would corrupt the response for a client that does not expect them, so clients opt in with the header
`Rmctl-Keepalive: SECONDS`. A response that may contain filler has the header `Rmctl-Keepalive-Mark`.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import AsyncGenerator, Awaitable, Mapping

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from rmctl.api.http import messages
from rmctl.api.http.envelope import printable
from rmctl.api.http.problems import Problem, bad_request
from rmctl.store.errors import StoreError

INTERVAL_HEADER = "Rmctl-Keepalive"
MARK_HEADER = "Rmctl-Keepalive-Mark"
MIN_SECONDS, MAX_SECONDS = 0.1, 3600.0


def requested_interval(request: Request) -> float | None:
    """Return the keepalive interval in seconds, or None if the client did not opt in. Raises a 400 problem."""
    text = request.headers.get(INTERVAL_HEADER)
    if text is None:
        return None
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not MIN_SECONDS <= seconds <= MAX_SECONDS:
        expected = f"expected a number of seconds from {MIN_SECONDS:g} to {MAX_SECONDS:g}"
        raise bad_request(f'{INTERVAL_HEADER}: {expected}, got "{printable(text)}"')
    return seconds


def stream(
    parts: AsyncGenerator[bytes, None], interval: float | None, media_type: str, headers: Mapping[str, str]
) -> Response:
    """Stream the chunks, sending a random marker and a newline after each idle interval, even mid-line."""
    if interval is not None:
        mark = secrets.token_hex(16)
        parts, headers = _with_filler(parts, interval, f"{mark}\n".encode()), {**headers, MARK_HEADER: mark}
    return StreamingResponse(parts, media_type=media_type, headers=headers)


async def respond(work: Awaitable[Response], interval: float | None) -> Response:
    """Return the JSON response from `work`, preceded by blank lines if it takes longer than `interval`.

    In that case the status code is always 200, and a failure can be detected only by its `Status` body.
    """
    if interval is None:
        return await work
    task = asyncio.ensure_future(work)
    await asyncio.wait({task}, timeout=interval)
    if task.done():
        return task.result()

    async def body() -> AsyncGenerator[bytes, None]:
        try:
            response = await task
        except (Problem, StoreError) as error:
            response = messages.error_response(messages.problem_of(error))
        yield bytes(response.body)

    return StreamingResponse(
        _with_filler(body(), interval, b"\n"), media_type=messages.JSON, headers={MARK_HEADER: "newline"}
    )


async def _with_filler(
    parts: AsyncGenerator[bytes, None], interval: float, filler: bytes
) -> AsyncGenerator[bytes, None]:
    while True:
        next_part = asyncio.ensure_future(anext(parts, None))
        try:
            while not (await asyncio.wait({next_part}, timeout=interval))[0]:
                yield filler
        finally:
            next_part.cancel()
        if (part := next_part.result()) is None:
            return
        yield part
