"""Documents for programs: JSON, YAML, names and JSONPath, of one document or of a List."""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Callable, Sequence
from typing import Any

from rmctl.cli.output.terminal import out, safe, safe_json, use_utf8
from rmctl.resources.names import shown

Document = dict[str, Any]
FORMATS = ("json", "yaml", "name", "jsonpath")


def listed(documents: Sequence[Document], *, revision: str = "") -> Document:
    """Several documents as one List."""
    return {"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": revision}, "items": list(documents)}


def label(document: Document) -> str:
    """`kind/name` of a document in wire form."""
    metadata = document.get("metadata", {})
    return safe(shown(str(document.get("kind", "")), str(metadata.get("key") or metadata.get("name", ""))))


def emit(document: Document, form: str) -> None:
    """Prints a document, or a List, in one of FORMATS."""
    if form == "json":
        emit_json(document)
    elif form == "yaml":
        emit_yaml(document)
    elif form == "name":
        for item in document["items"] if document.get("kind") == "List" else [document]:
            out(label(item))
    else:
        from rmctl.cli.output.jsonpath import evaluate

        text = evaluate(form.partition("=")[2], document)
        sys.stdout.write(text if text.endswith("\n") else text + "\n")


def emit_all(documents: Sequence[Document], form: str) -> None:
    """Prints a single document as it is, and any other number as a List."""
    emit(documents[0] if len(documents) == 1 else listed(documents), form)


def emit_json(document: Any, *, compact: bool = False) -> None:
    """Indented, or on one line."""
    use_utf8()
    text = json.dumps(document, ensure_ascii=False, indent=None if compact else 2)
    out(safe_json(text))


def emit_yaml(document: Document) -> None:
    text = dump_yaml(document, _represent)
    if safe(text.replace("\n", "")) != text.replace("\n", ""):
        text = dump_yaml(document, _represent, allow_unicode=False)
    use_utf8()
    out(text.rstrip("\n"))


def dump_yaml(document: Document, represent_text: Callable[[Any, str], Any], *, allow_unicode: bool = True) -> str:
    """`represent_text` chooses the style of each string."""
    from ruamel.yaml import YAML
    from ruamel.yaml.representer import RoundTripRepresenter

    class Representer(RoundTripRepresenter):
        """A class of its own, since representers are added to the whole class."""

    Representer.add_representer(str, represent_text)
    yaml = YAML(typ="rt", pure=True)
    yaml.Representer = Representer
    yaml.width = 4096
    yaml.allow_unicode = allow_unicode
    buffer = io.StringIO()
    yaml.dump(document, buffer)
    return buffer.getvalue()


def has_lines(text: str) -> bool:
    """Whether YAML can show the text as a block of lines."""
    return "\n" in text and all(line.replace("\t", " ").isprintable() for line in text.split("\n"))


def _represent(representer: Any, text: str) -> Any:
    return representer.represent_scalar("tag:yaml.org,2002:str", text, style="|" if has_lines(text) else None)
