"""Generates the tables in docs/kinds from the models. Run `python docs/kinds_reference.py` after changing a kind."""

from __future__ import annotations

import re
import runpy
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import get_args

from rmctl.api.http.openapi.schemas import schemas
from rmctl.cli.client.schemas import SchemaSet, built_in_schemas
from rmctl.cli.commands.explain import field_rows, unwrap_schema
from rmctl.resources.field_uses import Declared
from rmctl.resources.kind import KindSchema
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import JobEntry, PartialRequirements
from rmctl.resources.kinds.node_service import NodeServiceSpec, ServiceJob
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.reasons import DECLARATIONS, Nature, rows_of
from rmctl.resources.registry import BUILT_IN, KINDS

DIRECTORY = Path(__file__).resolve().parent / "kinds"
SHIPPED = DIRECTORY.parents[1] / "controllers" / "definitions" / "shipped" / "resource-managers"
TABLE = re.compile(r"<!-- (spec|status|metadata|common status) -->\n.*?<!-- end -->\n", re.DOTALL)
READY_ROW = re.compile(r"^\| `Ready`, \[by nature\].*$", re.MULTILINE)
COMMON = ("observedGeneration", "conditions")
PAGES = {**{kind.name: kind.name for kind in KINDS}, "pull-request": "pull-request", "common": KINDS[0].name}
"""Maps each page to the kind whose fields it shows. Any kind will do for the common fields."""
WITH_USES: Mapping[str, Mapping[str, type[Declared]]] = {
    "bundle": {"": BundleSpec, "jobs[]": JobEntry, "jobs[].requirements": PartialRequirements},
    "node-service": {"": NodeServiceSpec, "job": ServiceJob, "job.requirements": PartialRequirements},
    "template": {"": TemplateSpec, "requirements": PartialRequirements},
}
"""The kinds whose tables say what a change does, each with its models by path."""
CHANGES = {
    "restart": "restarts",
    "mayRestart": "may restart",
    "nextStart": "at next start",
    "live": "live",
    "request": "request",
}
UNDOS = {
    "revert": "",
    "keep": "; kept by undo",
    "keepInRollout": "; kept by undo during a rollout",
    "merge": "; additions kept by undo during a rollout",
}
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
    text = TABLE.sub(lambda match: f"<!-- {match[1]} -->\n{table(kind, match[1])}<!-- end -->\n", text)
    return READY_ROW.sub(lambda _: ready_row(kind), text) if kind in DECLARATIONS else text


def ready_row(kind: str) -> str:
    """Render the row of the conditions table that lists the Ready reasons by their nature."""
    groups = []
    for nature in get_args(Nature):
        names = [name for row, meaning in rows_of(DECLARATIONS[kind]) if meaning.nature == nature for name in row]
        if names:
            label = "Needs an operator" if nature == "needsOperator" else nature.capitalize()
            groups.append(f"{label}: {', '.join(f'`{name}`' for name in names)}")
    return f"| `Ready`, [by nature](../conditions.md#health) | {'. '.join(groups)} |"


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
    cell_rows = [[f"`{row.name}`", *map(_escaped, row[1:])] for row in rows]
    header = ["field", "type", "default, bounds", "description"]
    if part == "spec" and kind in WITH_USES:
        header.insert(3, "[a change](common.md#changes)")
        for row, cells in zip(rows, cell_rows, strict=True):
            cells.insert(3, _describe_use(row.name, WITH_USES[kind]))
    lines = [f"| {' | '.join(cells)} |\n" for cells in (header, *cell_rows)]
    lines.insert(1, f"|{'---|' * len(header)}\n")
    more = "\nIt also has the [common status fields](common.md#status).\n" if part == "status" else ""
    return f"\n{''.join(lines)}{more}\n"


def _describe_use(path: str, models: Mapping[str, type[Declared]]) -> str:
    """Return an empty string for a nested field that follows its parent."""
    parent, _, key = path.rpartition(".")
    if (model := models.get(parent)) is None:
        return ""
    use = next(model.uses[name] for name, field in model.model_fields.items() if field.alias == key)
    return CHANGES[use.change] + ("" if use.change == "request" else UNDOS[use.undo])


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
