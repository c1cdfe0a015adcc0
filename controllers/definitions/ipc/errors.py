"""Formats a definition's exception as a one-line message with its file and line number."""

from __future__ import annotations

import logging
import subprocess
import traceback
from types import FrameType

from pydantic import ValidationError

from rmctl.resources.seals import opened_size

MAX_MESSAGE_LENGTH = 8192
SUFFIXES = (".resource_manager.py", ".workflow.py")
failures = logging.Logger(__name__)  # noqa: LOG001  outside the hierarchy, which the author's code may configure
"""Only a runner process gives it a handler that prints."""
failures.addHandler(logging.NullHandler())


def log_failure(error: BaseException) -> None:
    """Log the traceback, and the captured stderr of each failed subprocess among its causes."""
    lines = traceback.format_exception(error)
    causes: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and all(cause is not each for each in causes):
        causes.append(cause)
        if isinstance(cause, subprocess.CalledProcessError | subprocess.TimeoutExpired) and cause.stderr:
            stderr = cause.stderr.decode(errors="replace") if isinstance(cause.stderr, bytes) else cause.stderr
            lines.append(f"The subprocess's stderr:\n{stderr}")
        cause = cause.__cause__ or cause.__context__
    failures.error("".join(lines).removesuffix("\n"))


def describe(error: BaseException) -> str:
    """Format an exception as `ValueError: message`, even if its `__str__` fails."""
    name = type(error).__name__
    if isinstance(error, ValidationError):
        first, *rest = error.errors()
        location = ".".join(map(str, first["loc"]))
        text = f"{location}: {first['msg']}" if location else first["msg"].removeprefix("Value error, ")
        return bounded(f"{error.title}: {text}" + (f" (and {len(rest)} more)" if rest else ""))
    try:
        text = str(error)
    except Exception as str_error:
        text = f"message unavailable: str() raised {type(str_error).__name__}"
    return bounded(f"{name}: {text}" if text else name)


def describe_with_location(error: BaseException) -> str:
    """Like `describe`, but append the innermost traceback location that is in a definition file."""
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename.endswith(SUFFIXES)]
    return describe(error) + (f" ({_file_name(frames[-1].filename)}:{frames[-1].lineno})" if frames else "")


def locate(frame: FrameType | None) -> str:
    """Return the innermost definition frame's location, such as `site.resource_manager.py:12`, or "" if none."""
    while frame is not None:
        if frame.f_code.co_filename.endswith(SUFFIXES):
            return f"{_file_name(frame.f_code.co_filename)}:{frame.f_lineno}"
        frame = frame.f_back
    return ""


def bounded(text: str) -> str:
    text = text.encode(errors="backslashreplace").decode()  # lone surrogates cannot be encoded
    fits = len(text) <= MAX_MESSAGE_LENGTH or opened_size(text) <= MAX_MESSAGE_LENGTH
    return text if fits else text[:MAX_MESSAGE_LENGTH] + "…"


def _file_name(path: str) -> str:
    return path.rpartition("/")[2]
