"""Documents for programs: JSON, YAML, names and JSONPath, of one document or of a List."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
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


def emit_json(document: Any, *, compact: bool = False) -> None:
    """Indented, or on one line."""
    use_utf8()
    text = json.dumps(document, ensure_ascii=False, indent=None if compact else 2)
    out(safe_json(text))


def emit_yaml(document: Document) -> None:
    import io

    from ruamel.yaml import YAML
    from ruamel.yaml.representer import RoundTripRepresenter

    class Blocks(RoundTripRepresenter):
        """A class of its own, since representers are added to the whole class."""

    Blocks.add_representer(str, _represent)
    yaml = YAML(typ="rt", pure=True)
    yaml.Representer = Blocks
    yaml.width = 4096
    text = _dump(yaml, document, io.StringIO())
    if safe(text.replace("\n", "")) != text.replace("\n", ""):
        yaml.allow_unicode = False
        text = _dump(yaml, document, io.StringIO())
    use_utf8()
    out(text.rstrip("\n"))


def has_lines(text: str) -> bool:
    """Whether YAML can show the text as a block of lines."""
    return "\n" in text and all(line.replace("\t", " ").isprintable() for line in text.split("\n"))


def _represent(representer: Any, text: str) -> Any:
    return representer.represent_scalar("tag:yaml.org,2002:str", text, style="|" if has_lines(text) else None)


def _dump(yaml: Any, document: Document, buffer: Any) -> str:
    yaml.dump(document, buffer)
    return str(buffer.getvalue())
