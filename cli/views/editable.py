"""Manifests of stored resources, as YAML to edit and to compare."""

from __future__ import annotations

from typing import Any

from rmctl.cli.output.formats import dump_yaml, has_lines
from rmctl.cli.views.wire import Document, metadata, spec


def editable(document: Document) -> Document:
    """Envelope, labels, annotations and spec, without the fields that the server manages."""
    about = metadata(document)
    kept: Document = {"name": about.get("name")}
    if about.get("namespace"):
        kept["project"] = about["namespace"]
    kept |= {part: about[part] for part in ("labels", "annotations") if about.get(part)}
    return {
        "apiVersion": document.get("apiVersion", "rmctl/v1"),
        "kind": document.get("kind"),
        "metadata": kept,
        "spec": spec(document),
    }


def as_yaml(document: Document) -> str:
    """Quotes strings that would be read back as another type."""
    return dump_yaml(document, _text)


def merge_patch(before: Any, after: Any) -> Document:
    """The RFC 7386 patch from one object to the other: null for a removed field, lists whole."""
    patch: Document = {}
    for key in before.keys() | after.keys():
        old, new = before.get(key), after.get(key)
        if key not in after:
            patch[key] = None
        elif isinstance(old, dict) and isinstance(new, dict):
            inner = merge_patch(old, new)
            if inner:
                patch[key] = inner
        elif key not in before or not _same(old, new):
            patch[key] = new
    return patch


def _same(before: Any, after: Any) -> bool:
    """JSON equality: true is not 1, but 1.0 is 1."""
    if isinstance(before, bool) or isinstance(after, bool):
        return before is after
    if isinstance(before, dict) and isinstance(after, dict):
        return before.keys() == after.keys() and all(_same(before[key], after[key]) for key in before)
    if isinstance(before, list) and isinstance(after, list):
        return len(before) == len(after) and all(map(_same, before, after))
    return bool(before == after)


def _text(representer: Any, text: str) -> Any:
    """Lines become a block, and strings that look like a number, a boolean or null are quoted."""
    from rmctl.resources.documents.yaml import BOOL, CONSTANT, DECIMAL, FLOAT, HEXADECIMAL, NULL, OCTAL

    tag = "tag:yaml.org,2002:str"
    if has_lines(text):
        return representer.represent_scalar(tag, text, style="|")
    words = (NULL, BOOL, DECIMAL, OCTAL, HEXADECIMAL, FLOAT, CONSTANT)
    style = '"' if any(word.fullmatch(text) for word in words) else None
    return representer.represent_scalar(tag, text, style=style)
