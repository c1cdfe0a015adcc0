"""Generates the tables in docs/kinds from the models. Run `python docs/kinds_reference.py` after changing a kind."""

from __future__ import annotations

import re
import runpy
from functools import cache
from pathlib import Path

from rmctl.api.http.openapi.schemas import schemas
from rmctl.cli.client.schemas import SchemaSet, built_in_schemas
from rmctl.cli.commands.explain import field_rows, unwrap_schema
from rmctl.resources.kind import KindSchema
from rmctl.resources.registry import BUILT_IN, KINDS

DIRECTORY = Path(__file__).resolve().parent / "kinds"
SHIPPED = DIRECTORY.parents[1] / "controllers" / "definitions" / "shipped" / "resource-managers"
TABLE = re.compile(r"<!-- (spec|status|metadata|common status) -->\n.*?<!-- end -->\n", re.DOTALL)
COMMON = ("observedGeneration", "conditions")
PAGES = {**{kind.name: kind.name for kind in KINDS}, "pull-request": "pull-request", "common": KINDS[0].name}
"""Maps each page to the kind whose fields it shows. Any kind will do for the common fields."""
SKELETON = """\
# {name}

## Spec

<!-- spec -->
<!-- end -->

## Status

<!-- status -->
<!-- end -->

## Conditions
"""


def page(kind: str, text: str) -> str:
    """Return the page with its tables regenerated from the current models."""
    return TABLE.sub(lambda match: f"<!-- {match[1]} -->\n{table(kind, match[1])}<!-- end -->\n", text)


@cache
def models_of(kind: str) -> SchemaSet:
    """Return the schemas that `rmctl explain` uses for a built-in kind or one that ships as a definition file."""
    if kind in BUILT_IN:
        return built_in_schemas()
    loaded = runpy.run_path(str(SHIPPED / f"{kind}.resource_manager.py"))
    parts = {part: loaded[kind.title().replace("-", "") + part.title()] for part in ("spec", "status")}
    return SchemaSet(schemas(KindSchema(kind, "", {part: model.model_json_schema() for part, model in parts.items()})))


def table(kind: str, part: str) -> str:
    """Render the field table for one part of a kind. The part `common status` has the fields that all kinds share."""
    models = models_of(kind)
    inner, _ = unwrap_schema(models, models.of(kind)["properties"][part.removeprefix("common ")])
    rows = [
        row
        for row in field_rows(models, inner, "", recursive=True)
        if (row.name.partition("[")[0] in COMMON) == (part == "common status")
    ]
    lines = [f"| `{row.name}` | {' | '.join(map(_escaped, row[1:]))} |\n" for row in rows]
    more = "\nIt also has the [common status fields](common.md#status).\n" if part == "status" else ""
    return f"\n| field | type | default, bounds | description |\n|---|---|---|---|\n{''.join(lines)}{more}\n"


def _escaped(cell: str) -> str:
    """Escape Markdown outside code spans, which are the odd-numbered parts after splitting on backticks."""
    parts = cell.split("`")
    parts[::2] = [re.sub(r"[\[*<]", r"\\\g<0>", part) for part in parts[::2]]
    return "`".join(parts).replace("|", "\\|")


def write() -> None:
    for name, kind in PAGES.items():
        path = DIRECTORY / f"{name}.md"
        text = path.read_text(encoding="utf-8") if path.exists() else SKELETON.format(name=name)
        path.write_text(page(kind, text), encoding="utf-8")


if __name__ == "__main__":
    write()
