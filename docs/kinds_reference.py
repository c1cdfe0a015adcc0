"""Writes the tables of docs/kinds from the models: `python docs/kinds_reference.py` after a kind has changed."""

from __future__ import annotations

import re
import runpy
from functools import cache
from pathlib import Path

from rmctl.api.http.openapi.schemas import schemas
from rmctl.cli.client.models import Models, built_in
from rmctl.cli.commands.explain import opened, rows_of
from rmctl.resources.kind import Shape
from rmctl.resources.registry import BUILT_IN, KINDS

FOLDER = Path(__file__).resolve().parent / "kinds"
SHIPPED = FOLDER.parents[1] / "controllers" / "definitions" / "shipped" / "resource-managers"
TABLE = re.compile(r"<!-- (spec|status|metadata|common status) -->\n.*?<!-- end -->\n", re.DOTALL)
COMMON = ("observedGeneration", "conditions")
PAGES = {**{kind.name: kind.name for kind in KINDS}, "pull-request": "pull-request", "common": KINDS[0].name}
"""The kind whose fields each page shows. Any kind has the common ones."""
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
    """The page with its tables as the models are now."""
    return TABLE.sub(lambda found: f"<!-- {found[1]} -->\n{table(kind, found[1])}<!-- end -->\n", text)


@cache
def models_of(kind: str) -> Models:
    """The schemas that `rmctl explain` uses, including those of a kind that ships as a definition file."""
    if kind in BUILT_IN:
        return built_in()
    loaded = runpy.run_path(str(SHIPPED / f"{kind}.resource_manager.py"))
    parts = {part: loaded[kind.title().replace("-", "") + part.title()] for part in ("spec", "status")}
    return Models(schemas(Shape(kind, "", {part: model.model_json_schema() for part, model in parts.items()})))


def table(kind: str, part: str) -> str:
    """The fields of one part of a kind. The status fields that all kinds share are the part `common status`."""
    models = models_of(kind)
    inner, _ = opened(models, models.of(kind)["properties"][part.removeprefix("common ")])
    rows = [
        row
        for row in rows_of(models, inner, "", recursive=True)
        if (row.name.partition("[")[0] in COMMON) == (part == "common status")
    ]
    lines = [f"| `{row.name}` | {' | '.join(map(_escaped, row[1:]))} |\n" for row in rows]
    more = "\nIt also has the [common status fields](common.md#status).\n" if part == "status" else ""
    return f"\n| field | type | default, bounds | description |\n|---|---|---|---|\n{''.join(lines)}{more}\n"


def _escaped(cell: str) -> str:
    """Escape Markdown outside of code spans, which are the odd parts between backticks."""
    parts = cell.split("`")
    parts[::2] = [re.sub(r"[\[*<]", r"\\\g<0>", part) for part in parts[::2]]
    return "`".join(parts).replace("|", "\\|")


def write() -> None:
    for name, kind in PAGES.items():
        path = FOLDER / f"{name}.md"
        text = path.read_text(encoding="utf-8") if path.exists() else SKELETON.format(name=name)
        path.write_text(page(kind, text), encoding="utf-8")


if __name__ == "__main__":
    write()
