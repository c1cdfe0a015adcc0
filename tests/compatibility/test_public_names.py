"""The public names of rmctl, with their attributes and parameters, stay backward compatible.

`public_names.json` maps each name to its parameters. A leading `*` marks a keyword-only parameter, and a trailing `?`
an optional one. Names may be added to that file, but never removed.
"""

from __future__ import annotations

import inspect
import json
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel

RECORDED: dict[str, dict[str, str]] = json.loads((Path(__file__).parent / "public_names.json").read_text())
INHERITED = {*dir(BaseModel), *dir(BaseException), *dir(tuple)}
STARS = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}


def public_names(module: str) -> dict[str, str]:
    """Map every exported name, and every public attribute of an exported class, to its parameters."""
    exported = import_module(module)
    signatures: dict[str, str] = {}
    for name in exported.__all__:
        value = getattr(exported, name)
        signatures[name] = parameters(value)
        if inspect.isclass(value):
            attributes = {*dir(value), *getattr(value, "__annotations__", {})} - INHERITED
            public = sorted(attribute for attribute in attributes if not attribute.startswith("_"))
            signatures |= {f"{name}.{attribute}": parameters(getattr(value, attribute, None)) for attribute in public}
    return signatures


def parameters(value: Any) -> str:
    try:
        signature = inspect.signature(value)
    except (TypeError, ValueError):
        return ""
    return " ".join(
        STARS.get(param.kind)
        or f"{'*' * (param.kind is param.KEYWORD_ONLY)}{param.name}{'?' * (param.default is not param.empty)}"
        for param in signature.parameters.values()
    )


def is_compatible(recorded: str, current: str) -> bool:
    """Return whether every call that is valid for the recorded signature is still valid."""
    names = [param.rstrip("?") for param in recorded.split()]
    retained = [param.rstrip("?") for param in current.split() if param.rstrip("?") in names]
    required = {param for param in current.split() if not param.endswith("?")}
    return retained == names and required <= set(recorded.split())


@pytest.mark.parametrize("module", sorted(RECORDED))
def test_recorded_signatures_are_still_compatible(module: str) -> None:
    current = public_names(module)
    changed = {
        name: current.get(name, "is missing")
        for name, recorded in RECORDED[module].items()
        if name not in current or not is_compatible(recorded, current[name])
    }
    assert changed == {}


def test_every_exported_name_is_recorded() -> None:
    missing = {name for module, recorded in RECORDED.items() for name in public_names(module) if name not in recorded}
    assert missing == set()


@pytest.mark.parametrize(
    ("recorded", "present", "fits"),
    [
        ("key *wait?", "key limit? *wait? *now?", True),
        ("key?", "key", False),
        ("key spec", "spec key", False),
        ("key spec", "key", False),
        ("key", "key *now", False),
    ],
)
def test_an_incompatible_signature_is_detected(recorded: str, present: str, fits: bool) -> None:
    assert is_compatible(recorded, present) is fits
