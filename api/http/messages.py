"""Reading of request bodies, and JSON responses with their warnings and errors."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from rmctl.api.http import json_yaml
from rmctl.api.http.envelope import printable
from rmctl.api.http.presentation import CORRUPT, recovery_hint
from rmctl.api.http.problems import Problem, bad_request, display_name, translate
from rmctl.api.http.queries import unsupported_media
from rmctl.api.http.services import Caller
from rmctl.controllers.runtime.outcomes import Stopped
from rmctl.resources.model import spelled
from rmctl.store.errors import Corrupt, Full, StoreError, TooLarge

MAX_BODY_BYTES = 5 * 1024 * 1024
MAX_INLINE_BYTES = 16 * 1024
MAX_WARNINGS = 20
JSON = "application/json"
YAML = "application/yaml"
T = TypeVar("T")
_parser = ThreadPoolExecutor(1, "http-parse")


async def body(request: Request) -> bytes:
    """The whole body. Raises a 413 problem instead of reading more than the limit."""
    if not hasattr(request.state, "body"):
        request.state.body = await _read_body(request)
    received: bytes = request.state.body
    return received


async def _read_body(request: Request) -> bytes:
    too_large = Problem(
        413,
        "RequestEntityTooLarge",
        f"the request is larger than {MAX_BODY_BYTES} bytes; the spec of one resource may have 1048576 bytes (1 MiB)",
    )
    length = request.headers.get("content-length", "")
    if length.isdigit() and int(length) > MAX_BODY_BYTES:
        raise too_large
    parts: list[bytes] = []
    size = 0
    async for part in request.stream():
        size += len(part)
        if size > MAX_BODY_BYTES:
            raise too_large
        parts.append(part)
    return b"".join(parts)


async def document(request: Request) -> Any:
    """The body as JSON, or as YAML if its media type says so. Raises a problem."""
    media = document_media(request)
    return await parse(await body(request), media)


def document_media(request: Request) -> str:
    """JSON or YAML. Raises a 415 problem."""
    media = media_type(request) or JSON
    if media not in (JSON, YAML):
        raise unsupported_media(media, (JSON, YAML))
    return media


def load(data: bytes, media: str) -> Any:
    """The value of a body, which is JSON unless `media` is YAML. Raises a 400 problem."""
    return json_yaml.load_yaml(data) if media == YAML else json_yaml.load_json(data)


async def parse(data: bytes, media: str = JSON) -> Any:
    """Like `load`, without blocking the event loop."""
    return await parse_with(partial(load, media=media), data)


async def parse_with(read: Callable[[bytes], T], data: bytes) -> T:
    """Large bodies are parsed one at a time in a thread, since the event loop also serves the agents."""
    if len(data) <= MAX_INLINE_BYTES:
        return read(data)
    return await asyncio.get_running_loop().run_in_executor(_parser, read, data)


def check_fields(content: Any, known: Sequence[str]) -> None:
    """Raises a 400 problem unless a parsed body is an object with only these fields."""
    if not isinstance(content, dict):
        raise bad_request(f"expected an object, got {spelled(content)}")
    unknown = next((key for key in content if key not in known), None)
    if unknown is not None:
        raise bad_request(f"unknown field {printable(unknown)}; the fields are {', '.join(known)}")


def media_type(request: Request) -> str:
    return request.headers.get("content-type", "").partition(";")[0].strip().lower()


def json_response(content: Any, status: int = 200, *, warnings: Iterable[str] = ()) -> Response:
    """A JSON response with a Warning header for each warning."""
    return _response(dumps(content).encode() + b"\n", status, warnings)


def _response(content: bytes, status: int, warnings: Iterable[str]) -> Response:
    return with_warnings(Response(content, status, media_type=JSON), warnings)


def with_warnings(response: Response, warnings: Iterable[str]) -> Response:
    for text in list(dict.fromkeys(warnings))[:MAX_WARNINGS]:
        response.headers.append("Warning", _warning(text))
    return response


def list_response(envelope: dict[str, Any], items: Iterable[str], *, warnings: Iterable[str] = ()) -> Response:
    """The response `{**envelope, "items": items}`; the items are JSON texts."""
    text = f'{dumps(envelope)[:-1]},"items":[{",".join(items)}]}}\n'
    return _response(text.encode(), 200, warnings)


def error_response(problem: Problem) -> Response:
    response = json_response(problem.status(), problem.code)
    if problem.code == 401:
        response.headers["WWW-Authenticate"] = "Bearer"
    if problem.retry_after is not None:
        response.headers["Retry-After"] = str(problem.retry_after)
    return response


def caller(request: Request) -> Caller:
    """The caller that AuthMiddleware identified."""
    identified: Caller = request.state.caller
    return identified


def problem_of(error: Exception) -> Problem:
    """The problem for any error; an unexpected one becomes a 500 without details."""
    known = translate(error)
    if known is not None:
        return known
    match error:
        case HTTPException(status_code=404):
            return Problem(404, "NotFound", "there is nothing at this path")
        case HTTPException(status_code=405):
            return Problem(405, "MethodNotAllowed", "this path does not support the method")
        case HTTPException():
            return Problem(error.status_code, "BadRequest", printable(str(error.detail)))
        case TooLarge():
            return Problem(422, "Invalid", str(error))
        case Full():
            return Problem(
                507, "InsufficientStorage", "disk full: nothing can be written until space is freed", retry_after=5
            )
        case Corrupt(ref=ref):
            return Problem(503, "CorruptRow", f"{display_name(ref)}: {CORRUPT}", ref=ref, hint=recovery_hint(ref))
        case Stopped():
            return Problem(503, "ServiceUnavailable", "this server is stopping", retry_after=1)
        case StoreError():
            return Problem(503, "ServiceUnavailable", str(error), retry_after=1)
        case _:
            return Problem(500, "InternalError", "internal error; the log of the server has the details")


def dumps(content: Any) -> str:
    return json.dumps(content, ensure_ascii=False, separators=(",", ":"), allow_nan=False)


def _warning(text: str) -> str:
    plain = printable(text, 400).encode("ascii", "backslashreplace").decode()
    quoted = plain.replace("\\", "\\\\").replace('"', '\\"')
    return f'299 - "{quoted}"'
