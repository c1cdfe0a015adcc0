"""The OpenAPI documents, as consumed by kubectl and client generators."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest

from rmctl.api.http.openapi import core_kinds, v2, v3


def schemas_in(value: Any) -> Iterator[dict[str, Any]]:
    """Recursively yield every object that has a `type`."""
    if isinstance(value, dict) and isinstance(value.get("type"), str):
        yield value
    for inner in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from schemas_in(inner)


@pytest.mark.parametrize("document", [v3.document(), core_kinds.document()])
def test_a_path_declares_its_parameters(document: dict[str, Any]) -> None:
    declared = {
        path: [
            parameter["name"]
            for parameter in item.get("parameters", ())
            if parameter["in"] == "path" and parameter["required"]
        ]
        for path, item in document["paths"].items()
    }
    assert declared == {path: re.findall("{(.*?)}", path) for path in declared}


def test_defaults_have_the_type_of_their_field() -> None:
    defaults = [(schema["type"], schema["default"]) for schema in schemas_in(v3.document()) if "default" in schema]
    assert ("string", "UTC") in defaults
    assert [
        default for type_, default in defaults if default is None or (type_ == "string") != isinstance(default, str)
    ] == []


def test_patch_merge_keys_are_published() -> None:
    """kubectl apply computes a strategic merge patch from them; without them it could not remove a job."""
    jobs = v3.document()["components"]["schemas"]["rmctl.v1.bundle.spec"]["properties"]["jobs"]
    assert (jobs["x-kubernetes-patch-merge-key"], jobs["x-kubernetes-patch-strategy"]) == ("jobName", "merge")


def field(number: int, *parts: bytes) -> bytes:
    """A length-delimited protobuf field of less than 128 bytes."""
    tag = number << 3 | 2
    return bytes([tag] if tag < 128 else [tag & 127 | 128, tag >> 7]) + bytes([sum(map(len, parts))]) + b"".join(parts)


def test_version_2_uses_the_field_numbers_that_kubectl_expects() -> None:
    document, string = v2.document(), field(22, field(1, b"string"))
    dry_run = field(8, field(1, field(2, field(3, field(2, b"query"), field(4, b"dryRun"), field(6, b"string")))))
    assert document.startswith(field(1, b"2.0") + field(2, field(1, b"rmctl"), field(2, b"v1")))
    assert dry_run in document
    assert field(21, field(1, string)) + field(22, field(1, b"object")) in document
    assert field(22, field(1, b"array")) + field(23, field(1, string)) in document
