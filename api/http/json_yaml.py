"""Parses JSON and YAML request bodies."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rmctl.api.http.problems import bad_request
from rmctl.resources.documents.json import json_value
from rmctl.resources.documents.text import Lines, Malformed, NotUtf8, decode


def load_json(body: bytes) -> Any:
    """Parse a JSON body. Raises a 400 problem that gives the line, column and field."""
    return _load(body, json_value)


def load_yaml(body: bytes) -> Any:
    """Parse a body that contains a single YAML (or JSON) document. Raises a 400 problem like `load_json`."""
    from rmctl.resources.documents.yaml import yaml_value  # noqa: PLC0415  slow import

    return _load(body, yaml_value)


def _load(body: bytes, read: Callable[[str], Any]) -> Any:
    try:
        text = decode(body)
    except NotUtf8 as error:
        raise bad_request(str(error)) from None
    if not text.strip():
        raise bad_request("the request body is empty")
    try:
        return read(text)
    except Malformed as error:
        line, column = Lines(text).at(error.offset)
        raise bad_request(f"{line}:{column}: {error.text}") from None
